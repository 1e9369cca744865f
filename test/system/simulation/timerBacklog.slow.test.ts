/** Tests that a repeating timer has at most one unhandled message, and continues when that message is gone. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Layer, Schedule, Schema, Stream } from "effect"
import { Admin, DgenQueue, DgenServer, Tenant } from "effect-dgen"
import { takeRaw } from "../../support/rawQueue.ts"
import { tenant, test } from "./counters.ts"

const tuid = ["ticker"]

/** Defines a server that counts its ticks. `faults` makes its handlers crash while the test runs. */
const define = (hosted: boolean) => {
  const faults = { isCrashing: false }
  const Ticker = DgenServer.Service<any>()("Ticker", {
    state: Schema.Int,
    hosted: hosted as true,
    messages: {
      Tick: DgenServer.cast(),
      LockingTick: DgenServer.cast({ locks: true }),
      Hold: DgenServer.cast({ locks: true }),
      Slow: DgenServer.cast()
    },
    actions: { Wait: {} }
  })
  const count = (state: number) =>
    Effect.suspend(() => faults.isCrashing ? Effect.die("crash") : Effect.succeed(DgenServer.noReply(state + 1)))
  const behaviour = Ticker.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Tick: (_, state) => count(state),
      LockingTick: (_, state) => DgenServer.lock(state),
      Hold: (_, state) => DgenServer.lock(state),
      Slow: (_, state) => DgenServer.noReply(state, [Ticker.action("Wait", {})])
    }
  })
  const effects = Layer.merge(
    Ticker.layerLocked({
      LockingTick: (_, state) => Effect.delay(count(state), "2500 millis"),
      Hold: (_, state) => Effect.delay(Effect.succeed(DgenServer.noReply(state)), "12 seconds")
    }),
    Ticker.layerActions({ Wait: () => Effect.sleep("1500 millis") })
  )
  const run = (options: DgenServer.HostOptions = {}) => {
    const all = { restart: Schedule.spaced("300 millis"), lockTimeout: "1 minute" as const, ...options }
    const start = hosted
      ? Layer.build(Ticker.layerHost(behaviour, all))
      : (Ticker as any).start(behaviour, { ...all, tuid }) as Effect.Effect<never>
    return Effect.andThen(start, Effect.never).pipe(Effect.scoped, Effect.provide(Layer.provideMerge(effects, tenant)))
  }
  const queue = Ticker.queue({ tuid })
  const queuedTicks = Effect.map(
    Tenant.transact(Admin.servers.queue("Ticker", tuid)),
    ({ items }) => items.filter(({ tag }) => tag?.endsWith("Tick"))
  )
  /** Samples the queue for ten seconds, and returns the greatest number of ticks in it. */
  const mostTicks = Effect.map(
    Effect.replicateEffect(Effect.delay(queuedTicks, "250 millis"), 40),
    (samples) => Math.max(...samples.map(({ length }) => length))
  )
  const assertContinues = Effect.gen(function*() {
    const client = yield* Ticker.client({ tuid })
    faults.isCrashing = false
    yield* Effect.sleep("10 seconds")
    const before = yield* client.state
    yield* Effect.sleep("10 seconds")
    assert.isAtLeast((yield* client.state)! - before!, 3)
    yield* client.cancelTimer("tick")
    yield* Effect.sleep("5 seconds")
    assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
  })
  return { Ticker, faults, run, queue, queuedTicks, mostTicks, assertContinues }
}

const schedules = { every: { every: "1 second", id: "tick" }, cron: { cron: "* * * * * *", id: "tick" } } as const

for (const kind of ["started", "hosted"]) {
  describe(`a repeating timer of a ${kind} server`, () => {
    for (const [name, schedule] of Object.entries(schedules)) {
      test(`a timer with ${name} queues one message while the server is locked`, (world) =>
        Effect.gen(function*() {
          const { assertContinues, mostTicks, run, Ticker } = define(kind === "hosted")
          const client = yield* Ticker.client({ tuid })
          yield* client.cast("Hold")
          yield* client.castLater("Tick", schedule)
          // A started server's timers are fired by its other consumers while one of them holds the lock.
          yield* Effect.all([world.spawn("first", run()), world.spawn("second", run())])
          assert.strictEqual(yield* mostTicks, 1)
          yield* assertContinues
        }))
    }

    for (const tag of ["Tick", "LockingTick"] as const) {
      test(`a timer queues one message while the handler of ${tag} keeps crashing`, (world) =>
        Effect.gen(function*() {
          const { assertContinues, faults, mostTicks, run, Ticker } = define(kind === "hosted")
          faults.isCrashing = true
          yield* (yield* Ticker.client({ tuid })).castLater(tag, schedules.every)
          yield* Effect.all([world.spawn("first", run()), world.spawn("second", run())])
          yield* Effect.sleep("10 seconds")
          assert.isAtMost(yield* mostTicks, 1)
          yield* assertContinues
        }))

      test(`a timer continues after its ${tag} messages are dead-lettered and requeued`, (world) =>
        Effect.gen(function*() {
          const { assertContinues, faults, queue, run, Ticker } = define(kind === "hosted")
          faults.isCrashing = true
          yield* (yield* Ticker.client({ tuid })).castLater(tag, schedules.every)
          yield* world.spawn("server", run({ deadLetterThreshold: 1 }))
          yield* Effect.sleep("10 seconds")
          const { items } = yield* Tenant.transact(DgenQueue.peekDeadLetters(queue))
          assert.isAtLeast(items.length, 2)
          faults.isCrashing = false
          yield* Tenant.transact(DgenQueue.requeue(queue, items[0]!.id))
          yield* assertContinues
        }))
    }

    if (kind === "hosted") {
      test("a timer queues one message while its server waits for a lock permit", (world) =>
        Effect.gen(function*() {
          const { assertContinues, mostTicks, run, Ticker } = define(true)
          yield* (yield* Ticker.client({ tuid: ["other"] })).cast("Hold")
          yield* (yield* Ticker.client({ tuid })).castLater("LockingTick", schedules.every)
          yield* world.spawn("server", run({ maxLocked: 1 }))
          assert.strictEqual(yield* mostTicks, 1)
          yield* assertContinues
        }))
    }

    test("a timer queues one message behind a backlog", (world) =>
      Effect.gen(function*() {
        const { assertContinues, mostTicks, run, Ticker } = define(kind === "hosted")
        const client = yield* Ticker.client({ tuid })
        for (let i = 0; i < 10; i++) yield* client.cast("Slow")
        yield* client.castLater("Tick", schedules.every)
        yield* world.spawn("server", run({ consumeK: 1 }))
        assert.strictEqual(yield* mostTicks, 1)
        yield* assertContinues
      }))

    test("a timer queues one message behind an undecodable message, and continues after both are removed", (world) =>
      Effect.gen(function*() {
        const { assertContinues, mostTicks, queue, run, Ticker } = define(kind === "hosted")
        const Newer = DgenServer.Service<any>()("Ticker", {
          state: Schema.Int,
          hosted: (kind === "hosted") as true,
          messages: { Unknown: DgenServer.cast() }
        })
        yield* (yield* Newer.client({ tuid })).cast("Unknown")
        yield* (yield* Ticker.client({ tuid })).castLater("Tick", schedules.every)
        yield* world.spawn("server", run())
        assert.strictEqual(yield* mostTicks, 1)
        yield* Tenant.transact(takeRaw(queue, 2))
        yield* assertContinues
      }))

    test("a timer that is set again fires although the message of its earlier setting is still queued", (world) =>
      Effect.gen(function*() {
        const { queuedTicks, run, Ticker } = define(kind === "hosted")
        const client = yield* Ticker.client({ tuid })
        yield* client.cast("Hold")
        yield* Effect.all([world.spawn("first", run()), world.spawn("second", run())])
        for (const expected of [1, 2]) {
          yield* client.castLater("Tick", {
            every: "1 hour",
            first: (yield* Clock.currentTimeMillis) + 500,
            id: "tick"
          })
          yield* Effect.sleep("3 seconds")
          assert.lengthOf(yield* queuedTicks, expected)
        }
        yield* Effect.sleep("10 seconds")
        assert.strictEqual(yield* client.state, 1)
      }))
  })
}
