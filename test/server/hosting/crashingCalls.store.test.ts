/** Tests that a host dead-letters a call that keeps crashing, and nothing else. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Fiber, Layer, Schedule, Schema, Scope } from "effect"
import { DgenQueue, DgenServer, Tenant } from "effect-dgen"
import * as Queue from "../../../src/internal/queue/queue.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { failWith } from "../../support/commits.ts"
import { idle } from "../../support/idle.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { hasRemoteWatches } from "../../support/suiteTime.ts"
import { untilTrue } from "../../support/until.ts"
import { atOnce, within } from "../../support/within.ts"
import { failureOf, inTenant, interceptedTenant, makeTests, otherTenantLayer, serverKeys, until } from "../support.ts"

const does = { payload: Schema.String }
const tuid = ["till"]

class Full extends DgenServer.Service<Full>()("Full", {
  hosted: true,
  state: Schema.Int,
  maxQueueLength: 1,
  messages: { Fill: DgenServer.cast(), Crash: DgenServer.call({ transactional: true }) }
}) {}

const full = Full.behaviour({
  init: Effect.succeed(0),
  handlers: { Fill: (_, n) => DgenServer.noReply(n), Crash: () => Effect.die("a bug in the callee") }
})

const messages = {
  Ask: DgenServer.call({ ...does, success: Schema.Int }),
  Tell: DgenServer.cast(does),
  Lock: DgenServer.call({ locks: true })
}

class Till extends DgenServer.Service<Till>()("Till", { hosted: true, state: Schema.Int, messages }) {}

/** Another version of the application, whose payload `Till` cannot decode. */
class OtherTill extends DgenServer.Service<OtherTill>()("Till", {
  hosted: true,
  state: Schema.Int,
  messages: { Ask: DgenServer.call({ payload: Schema.Int }) }
}) {}

class Started extends DgenServer.Service<Started>()("Started", {
  state: Schema.Int,
  messages: { Ask: DgenServer.call() }
}) {}

/** `runs` counts the runs of the handlers. The lock of `Lock` is broken five times, and its handler then crashes. */
const makeTill = () => {
  const runs = { count: 0 }
  const work = Effect.fnUntraced(function*(does: string) {
    runs.count++
    if (does === "crash") throw new Error("a bug")
    if (does === "callTx") yield* Effect.orDie(full.callTx("Crash", { tuid }))
    if (does === "castTx") yield* Effect.orDie(Full.castTx("Fill", { tuid }))
    if (does === "sleep") yield* Effect.sleep(1)
  })
  const behaviour = Till.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Ask: (does, n) => Effect.as(work(does), DgenServer.reply(n + 1, does === "invalid" ? 0.5 : n + 1)),
      Tell: (does, n) => Effect.as(work(does), DgenServer.noReply(n + 1)),
      Lock: (_, n, { attempt }) => attempt <= 5 ? DgenServer.lock(n) : Effect.die("a bug")
    }
  })
  const host = (options?: DgenServer.HostOptions) =>
    Layer.build(Layer.fresh(
      Till.layerHost(behaviour, { lockTimeout: "1 second", ...options }).pipe(
        Layer.provide(Till.layerLocked({ Lock: () => Effect.never }))
      )
    ))
  return { behaviour, host, runs }
}

const SOON = { restart: Schedule.spaced("10 millis") }
const PATIENT = { timeout: "1 hour" } as const

const client = Till.client({ tuid })
const queue = Till.queue({ tuid })
const deadLetterCount = Tenant.transact(DgenQueue.deadLetterCount(queue))
const attemptsOfHead = Effect.flatMap(
  serverKeys(tuid, "Till"),
  (keys) => Tenant.transact(withAttempt((tx) => Effect.map(Queue.peek(tx, keys, 1), ([head]) => head?.attempts)))
)
const untilAttempts = (count: number) => until(attemptsOfHead, (attempts) => (attempts ?? 0) >= count)

const assertDead = (error: unknown, attempts = 5) => assert.deepInclude(error, { _tag: "DeadLettered", attempts })

storeSuite((name, backend) => {
  const test = makeTests(backend, "crashing calls")

  describe(`${name}: crashing calls on a host`, () => {
    for (const route of ["inline", "queued", "remote", "guest"]) {
      test(
        `a call (${route}) is dead-lettered after five crashes, within the default timeout, and the server continues`,
        Effect.gen(function*() {
          const { behaviour, host } = makeTill()
          yield* host(route === "queued" ? { consumeK: 5 } : {})
          const inCaller = route === "inline" || route === "queued" ? undefined : inTenant(yield* otherTenantLayer)
          if (route === "guest") yield* inCaller!(Layer.build(Till.layerInline(behaviour)))
          const till = yield* inCaller?.(client) ?? client
          for (const does of ["crash", "invalid", "callTx"]) assertDead(yield* Effect.flip(till.call("Ask", does)))
          assertDead(yield* Effect.flip(till.call("Ask", "crash", { idempotencyKey: "a" })))
          assert.deepStrictEqual([yield* till.call("Ask", "add"), yield* deadLetterCount], [1, 4])
        })
      )
    }

    test(
      "only the crashing call of a batch is dead-lettered",
      Effect.gen(function*() {
        yield* makeTill().host()
        const till = yield* client
        const ask = (does: string) => Effect.exit(till.call("Ask", does))
        const exits = yield* Effect.forEach(["add", "crash", "add"], ask, { concurrency: 3 })
        assert.deepStrictEqual(exits.map(Exit.isSuccess), [true, false, true])
        assert.deepStrictEqual([yield* till.state, yield* deadLetterCount], [2, 1])
      })
    )

    test(
      "many crashing calls do not make each other, or the calls between them, time out",
      Effect.gen(function*() {
        yield* makeTill().host()
        const till = yield* inTenant(yield* otherTenantLayer)(client)
        // A real FoundationDB cluster runs on the live clock, where the time for a hundred crashes depends on the machine.
        const options = hasRemoteWatches() ? PATIENT : {}
        const ask = (does: string) =>
          Effect.match(till.call("Ask", does, options), { onSuccess: () => "add", onFailure: (error) => error._tag })
        const pairs = (second: string) => Array.from({ length: 20 }, () => ["add", second]).flat()
        const results = yield* Effect.forEach(pairs("crash"), ask, { concurrency: "unbounded" })
        assert.deepStrictEqual(results, pairs("DeadLettered"))
      })
    )

    test(
      "a call that is retried at once does not keep the process busy while the store cannot count its crashes",
      Effect.gen(function*() {
        const { host, runs } = makeTill()
        const call = yield* Effect.forkChild(Effect.flip((yield* client).call("Ask", "crash", PATIENT)))
        yield* Effect.sleep("2 seconds")
        const limit = 20
        let isFull = true
        const before = () => isFull && runs.count > 0 && runs.count < limit ? failWith("DiskFull") : Effect.void
        yield* inTenant(yield* interceptedTenant({ before }))(host())
        yield* Effect.sleep("3 seconds")
        assert.isBelow(runs.count, limit)
        isFull = false
        assertDead(yield* Fiber.join(call))
      })
    )

    test(
      "the crashes of a call before a restart of its host count",
      Effect.gen(function*() {
        const { host, runs } = makeTill()
        const scope = yield* Scope.fork(yield* Scope.Scope)
        yield* Scope.provide(host({ restart: Schedule.spaced("10 minutes") }), scope)
        const remote = yield* inTenant(yield* otherTenantLayer)(client)
        const call = yield* Effect.forkChild(remote.call("Ask", "crash", PATIENT))
        yield* untilAttempts(1)
        yield* Scope.close(scope, Exit.void)
        yield* host()
        assertDead(yield* failureOf(call))
        assert.strictEqual(runs.count, 5)
      })
    )

    test(
      "broken locks do not use up the five crashes of a call",
      Effect.gen(function*() {
        yield* makeTill().host()
        assertDead(yield* Effect.flip((yield* client).call("Lock", PATIENT)), 10)
      })
    )

    test(
      "a priority call that crashes fails at once, and leaves no dead letter",
      Effect.gen(function*() {
        const till = yield* Effect.provideContext(Till.hosted({ tuid }), yield* makeTill().host())
        assert.strictEqual((yield* atOnce(Effect.flip(till.priorityCall("Ask", "crash"))))._tag, "HandlerCrashed")
        assert.strictEqual(yield* deadLetterCount, 0)
      })
    )

    test(
      "a cast that crashes keeps its place in the queue",
      Effect.gen(function*() {
        yield* makeTill().host(SOON)
        yield* (yield* client).cast("Tell", "crash")
        yield* untilAttempts(7)
      })
    )

    test(
      "a call that cannot be decoded keeps its place in the queue",
      Effect.gen(function*() {
        yield* makeTill().host({ ...SOON, undecodableGrace: 0 })
        const other = yield* inTenant(yield* otherTenantLayer)(OtherTill.client({ tuid }))
        yield* Effect.forkChild(other.call("Ask", 1, PATIENT))
        yield* untilAttempts(7)
      })
    )

    test(
      "a call whose handler is impure waits for a fix, however many hosts try it",
      Effect.gen(function*() {
        const { host } = makeTill()
        yield* Effect.forkChild((yield* client).call("Ask", "sleep", PATIENT))
        for (let count = 1; count <= 6; count++) yield* Effect.scoped(Effect.andThen(host(), untilAttempts(count)))
        assert.strictEqual(yield* deadLetterCount, 0)
      })
    )

    test(
      "a call that a full queue blocks is handled once that queue has room",
      Effect.gen(function*() {
        const { host, runs } = makeTill()
        yield* host(SOON)
        yield* (yield* Full.client({ tuid })).cast("Fill")
        const call = yield* Effect.forkChild((yield* client).call("Ask", "castTx", PATIENT))
        yield* untilTrue(() => runs.count > 7)
        yield* Layer.build(Full.layerHost(full))
        assert.strictEqual(yield* Fiber.join(call), 1)
      })
    )

    test(
      "a call is dead after five crashes or the threshold, whichever is lower, and a cast only at the threshold",
      Effect.gen(function*() {
        const { host } = makeTill()
        const till = yield* client
        const crash = Effect.flip(till.call("Ask", "crash"))
        assertDead(yield* Effect.scoped(Effect.andThen(host({ deadLetterThreshold: 3 }), crash)), 3)
        yield* host({ deadLetterThreshold: 10 })
        assertDead(yield* within(1_000, crash))
        yield* till.cast("Tell", "crash")
        yield* till.call("Ask", "add", PATIENT)
        const { items } = yield* Tenant.transact(DgenQueue.peekDeadLetters(queue))
        assert.deepStrictEqual(items.map(({ attempts }) => attempts), [3, 5, 10])
      })
    )

    test(
      "with a threshold of Infinity, a call that crashes keeps its place in the queue",
      Effect.gen(function*() {
        yield* Effect.andThen(makeTill().host({ ...SOON, deadLetterThreshold: Infinity }), idle)
        yield* Effect.forkChild((yield* client).call("Ask", "crash", PATIENT))
        yield* untilAttempts(7)
      })
    )

    test(
      "a started server goes on retrying a call that crashes",
      Effect.gen(function*() {
        let attempts = 0
        const Ask = (_: unknown, n: number, { attempt }: DgenServer.HandlerContext) =>
          (attempts = attempt) < 8 ? Effect.die("a bug") : DgenServer.reply(undefined, n)
        const behaviour = Started.behaviour({ init: Effect.succeed(0), handlers: { Ask } })
        const server = yield* Started.start(behaviour, { ...SOON, tuid })
        yield* server.call("Ask")
        assert.strictEqual(attempts, 8)
      })
    )
  })
})
