/** The reason of a dead letter follows from its stored cause, whichever release has stored it. */
import { assert, it } from "@effect/vitest"
import { Cause, Effect, Layer, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { sanitizeCause } from "../../../../src/internal/adapters/proxy/server/sanitizeErrors.ts"
import { captureLogs } from "../../support.ts"

const IMPURE = `effect-dgen/DgenServer/ImpureHandler: Till ["a"]: the handler of "Pay" waited for something outside ` +
  "its transaction, such as a promise, a callback or a sleep. Handlers can run more than once; move this work to an " +
  "action: declare it in `actions` with DgenServer.durable, request it in the handler's outcome, and run it in " +
  "layerActions. To continue later, set a timer with castLaterSelfTx\n    at #impureError (file:///app/server.js:1321:10)"
const CRASH = "Error: no such class: ImpureHandler\n    at Pay (file:///app/till.js:5:167)"

/** Causes that a release without `reason` has written. Stores and workflows' histories keep them, so never edit them. */
const STORED: ReadonlyArray<readonly [DgenServer.DeadLetterReason, string]> = [
  ["ImpureHandler", IMPURE],
  ["ImpureHandler", `the timeToLive ended before an attempt succeeded. Last error: ${IMPURE}`],
  ["ImpureHandler", `an operator dead-lettered the message. Its last error: ${IMPURE}`],
  [
    "UndeclaredField",
    `in the message "Pay", the field "coupon" is newer than this version's schema. Deploy a version that declares it`
  ],
  ["Expired", `the timeToLive ended before an attempt succeeded. Last error: ${CRASH}`],
  ["Operator", "an operator dead-lettered the message"],
  ["Operator", `an operator dead-lettered the message. Its last error: ${CRASH}`],
  ["Unknown", "this dead letter is corrupt and cannot be decoded. Remove it"],
  ["Unknown", "see the log for 5f3a9c1e"],
  ["Failed", "the lock was broken before the locked handler finished"],
  ["Failed", CRASH]
]

const FIELDS = { _tag: "DeadLettered", server: "Till", tuid: `["a"]`, tag: "Pay", attempts: 1 } as const
const decode = Schema.decodeSync(DgenServer.DeadLettered)

it("a DeadLettered that an earlier release has recorded has a reason, and is encoded without it", () => {
  for (const [reason, cause] of STORED) {
    const error = decode({ ...FIELDS, cause })
    assert.strictEqual(error.reason, reason, cause)
    assert.deepStrictEqual(Schema.encodeSync(DgenServer.DeadLettered)(error), { ...FIELDS, cause })
  }
})

it.effect("a proxy hides the cause of a dead letter, but not that its handler was impure", () =>
  Effect.gen(function*() {
    for (const [reason, cause] of [["ImpureHandler", IMPURE], ["Unknown", CRASH]] as const) {
      const request = { server: "Till", tag: "Pay", address: "a", key: undefined }
      const sent = yield* sanitizeCause(request, Cause.fail(decode({ ...FIELDS, cause })))
      assert(sent instanceof DgenServer.DeadLettered)
      assert.strictEqual(sent.reason, reason)
      assert.notInclude(sent.cause, "file:///app")
    }
  }).pipe(Effect.provide(captureLogs().layer)))

const How = Schema.Literals(["promise", "throw"])

class Till extends DgenServer.Service<Till>()("Till", {
  hosted: true,
  state: Schema.Int,
  messages: { Ask: DgenServer.call({ payload: How }), Pay: DgenServer.cast({ payload: How }) }
}) {}

const fail = (how: typeof How.Type): Effect.Effect<never> =>
  how === "promise"
    ? Effect.promise(() => new Promise<never>(() => {}))
    : Effect.die("the timeToLive ended, or the handler is an ImpureHandler")

const behaviour = Till.behaviour({ init: Effect.succeed(0), handlers: { Ask: fail, Pay: fail } })
const Store = Layer.merge(DgenTest.layer(), captureLogs().layer)

const listReasons = (id: string) =>
  Effect.map(
    Tenant.transact(Admin.deadLetters.list("Till", [id])),
    ({ items }) => items.map(({ reason }) => reason)
  )

it.effect("the caller, the dead-letter handler and Admin tell an impure handler from one that has crashed", () => {
  const handled: Array<DgenServer.DeadLetterReason> = []
  const Host = Till.layerHost(behaviour, { deadLetterThreshold: 1 }).pipe(
    Layer.provide(Till.layerDeadLetter(({ reason }) => Effect.sync(() => void handled.push(reason))))
  )
  return Effect.gen(function*() {
    const till = yield* Till.client({ tuid: ["a"] })
    const errors = yield* Effect.forEach(How.literals, (how) => Effect.flip(till.call("Ask", how)))
    yield* DgenTest.awaitIdle()
    const expected = ["ImpureHandler", "Failed"]
    assert.deepStrictEqual(errors.map((error) => error._tag === "DeadLettered" ? error.reason : error._tag), expected)
    assert.deepStrictEqual(handled, expected)
    assert.deepStrictEqual<ReadonlyArray<string>>(yield* listReasons("a"), expected)
  }).pipe(Effect.provide(Layer.provideMerge(Host, Store)))
})

it.effect("an impure handler stays the reason if the message then expires, or an operator moves it", () =>
  Effect.gen(function*() {
    for (const how of How.literals) {
      const till = yield* Till.client({ tuid: [how] })
      yield* till.cast("Pay", how)
      yield* till.cast("Pay", how, { timeToLive: "1 minute" })
      yield* TestClock.adjust("1 second")
      const { items } = yield* Tenant.transact(Admin.servers.queue("Till", [how]))
      yield* Tenant.transact(Admin.messages.deadLetter("Till", [how], items[0]!.id))
      yield* TestClock.adjust("10 minutes")
    }
    assert.deepStrictEqual(yield* listReasons("promise"), ["ImpureHandler", "ImpureHandler"])
    assert.deepStrictEqual(yield* listReasons("throw"), ["Operator", "Expired"])
  }).pipe(Effect.provide(Layer.provideMerge(Till.layerHost(behaviour), Store))))
