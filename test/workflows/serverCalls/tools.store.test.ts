/** Tests what `workflows get` and `deploy check` say about calls, and how a call is stored for release 0.2. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Redacted, Result, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { inspect } from "node:util"
import { unpackValue } from "../../../src/internal/base/encoding/codec.ts"
import * as Ranges from "../../../src/internal/base/encoding/tuple/ranges.ts"
import * as Queue from "../../../src/internal/queue/queue.ts"
import { ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { formatStepName } from "../../../src/internal/tools/admin/workflows/operations.ts"
import { awaitGate, checkFlow, detailOf, finish, Flow, inOrder, start, startFlow } from "../observe.ts"
import { untilStatus, untilWaiting } from "../observe.ts"
import { type Body, openGate, step, workflowSuite } from "../support.ts"
import * as Bank from "./bank.ts"
import { call, makeWorld, outcomeOf, startBank, untilCall } from "./bank.ts"

const { transact } = Tenant

const keysOf = (tx: Attempt) => new ServerKeys(tx.prefix, Bank.MAIN.tuid, { name: "Bank", hosted: true })

/** One version of a server whose only call replies with `value`. */
const version = <S extends Schema.Codec<any, any>>(success: S, value: S["Type"]) => {
  class Prices extends DgenServer.Service<Prices>()("Prices", {
    hosted: true,
    state: Schema.Int,
    messages: { Get: DgenServer.call({ success: success as Schema.Codec<unknown, unknown> }) }
  }) {}
  const get = DgenWorkflow.call({ name: "get", server: Prices, tuid: ["p"], message: "Get" })
  return {
    host: Prices.layerHost(
      Prices.behaviour({ init: Effect.succeed(0), handlers: { Get: () => DgenServer.reply(value, 0) } })
    ),
    body: inOrder(Effect.as(Effect.orDie(get), ""), awaitGate) satisfies Body
  }
}

workflowSuite("calls in the tools", (test) => {
  test(
    "workflows get shows a call as one row, with its server, its wait and its dead letter",
    Effect.gen(function*() {
      const rows = Effect.map(
        detailOf(),
        ({ steps }) => steps.items.map((row) => `${row.kind} ${formatStepName(row)} ${row.exit?.outcome}`)
      )
      yield* Effect.andThen(startFlow(call("Pay", "a", { timeout: "1 hour" })), start())
      const queued = yield* untilCall("handler")
      assert.deepStrictEqual(yield* rows, [`call a ("Pay" to Bank ["main"], queued) undefined`])
      assert.deepStrictEqual([queued.waits.length, queued.problem], [1, undefined])
      assert.isDefined(queued.waits[0]!.deadlineAt)

      const world = yield* startBank({ ...makeWorld(), bug: "throws" })
      const { problem } = yield* untilCall("requeue")
      const { id } = (yield* Bank.deadLetters)[0]!
      assert.deepStrictEqual(yield* rows, [`call a ("Pay" to Bank ["main"], dead letter ${id}) undefined`])
      assert.strictEqual(problem!.kind, "call")
      assert.include(problem!.message, `of the call "a" is the dead letter ${id}`)

      yield* Effect.andThen(transact(Admin.deadLetters.remove(...Bank.AT, id)), outcomeOf())
      world.bug = undefined
      yield* Effect.andThen(transact(Admin.workflows.retry("Flow", "1")), outcomeOf())
      assert.deepStrictEqual(yield* rows, [`call a ("Pay" to Bank ["main"]) succeeded`])
      assert.deepInclude((yield* detailOf()).steps.items[0]!.exit!.value, { value: "paid a" })
    })
  )

  test(
    "a call with a very long name keeps one row, and can be retried",
    Effect.gen(function*() {
      const world = yield* startBank({ ...makeWorld(), declined: new Set(["a"]) })
      yield* Effect.andThen(
        startFlow(call("Pay", "a", { name: `1.1/\n${"é".repeat(990)}`, timeout: "1 hour" })),
        outcomeOf()
      )
      world.declined.clear()
      yield* transact(Admin.workflows.retry("Flow", "1"))
      assert.deepStrictEqual([yield* outcomeOf(), (yield* detailOf()).steps.items.length], ["paid a", 1])
    })
  )

  const Secret = Schema.RedactedFromValue(Schema.String)
  const plain = version(Schema.Struct({ label: Schema.String, pin: Schema.String }), { label: "shown", pin: "SECRET" })
  const redacted = version(Schema.Struct({ label: Schema.String, pin: Secret }), {
    label: "shown",
    pin: Redacted.make("SECRET")
  })
  for (const [who, host, caller] of [["host", redacted, plain], ["caller", plain, redacted]] as const) {
    test(
      `the tools hide the part of a reply that only the ${who} knows to be secret`,
      Effect.gen(function*() {
        yield* Effect.all([Bank.startHost(host.host), startFlow(caller.body), start()])
        const shown = inspect(yield* untilWaiting("gate"), { depth: 20 })
        assert.include(shown, "shown")
        assert.notInclude(shown, "SECRET")
      })
    )
  }

  test(
    "deploy check reports a reply that no longer decodes or would lose a field, and the first stops the execution",
    Effect.gen(function*() {
      const old = version(Schema.Struct({ discount: Schema.Int }), { discount: 30 })
      const required = version(Schema.Struct({ rebate: Schema.Int }), { rebate: 30 })
      const optional = version(Schema.Struct({ rebate: Schema.optionalKey(Schema.Int) }), {})
      const worker = yield* startFlow(old.body)
      // No run has received the reply yet.
      yield* Effect.all([start(), untilCall("handler"), worker.stop, Bank.startHost(old.host), untilStatus("running")])
      assert.deepStrictEqual(yield* checkFlow(old.body), [])
      assert.match(
        (yield* checkFlow(required.body)).join(),
        /^the reply to the call "get" cannot be decoded: .* at rebate/
      )
      assert.deepStrictEqual(yield* checkFlow(optional.body), [
        `the reply to the call "get" has the stored field "discount", which its schema ignores`
      ])
      const misfit = yield* startFlow(required.body)
      assert.include((yield* untilStatus("stopped")).problem!.message, `the reply to the call "get" cannot be decoded`)
      yield* Effect.all([misfit.stop, startFlow(old.body)])
      assert.strictEqual(yield* finish(), "open")
    })
  )

  test(
    "deploy check names a call that the new code has replaced by an activity",
    Effect.gen(function*() {
      yield* Effect.all([startBank(), startFlow(inOrder(call("Pay", "a"), awaitGate)), start(), untilWaiting("gate")])
      const [cause] = yield* checkFlow(inOrder(step([], "a"), awaitGate))
      assert.include(cause, `the call "a"`)
      assert.notInclude(cause, "DgenCall")
    })
  )

  test(
    "a call is stored so that release 0.2 finds neither a handler for its message nor a definition for its from",
    Effect.gen(function*() {
      yield* Effect.all([startFlow(call("Hold", "a")), start(), untilCall("handler")])
      const [item] = yield* transact(withAttempt((tx) => Queue.peek(tx, keysOf(tx), 1)))
      const envelope = Result.getOrThrow(unpackValue(item!.message)) as Array<unknown>
      assert.deepStrictEqual(envelope.slice(0, 4), [1, "Hold (called by a workflow)", "a", null])
      yield* Effect.andThen(startBank(), untilCall("replyTo"))
      const { from } = (yield* transact(Bank.Bank.stateTx(["main"])))!.line[0]!
      assert.strictEqual(from.server, "Bank (called by a workflow)")
      const reply = Bank.Bank.replyTo(from, Exit.succeed("late"))
      assert.deepStrictEqual(
        [yield* transact(reply), yield* transact(reply), yield* outcomeOf()],
        [true, false, "late"]
      )
    })
  )

  test(
    "workflows get shows a call whose server release 0.2 has killed, and its withdrawal ends the wait",
    Effect.gen(function*() {
      yield* Effect.all([startFlow(Effect.raceFirst(call("Pay", "a"), awaitGate)), start(), untilCall("handler")])
      yield* transact(withAttempt((tx) => {
        const { prefix, ref } = keysOf(tx)
        tx.clear(ref.readyKey)
        return Effect.sync(() => tx.clearRange(prefix, Ranges.endOf(prefix)))
      }))
      assert.include((yield* detailOf()).problem!.message, "was deleted with its server by release 0.2")
      assert.strictEqual(yield* Effect.andThen(openGate(Flow, 1), outcomeOf()), "open")
    })
  )
})
