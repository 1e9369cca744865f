/** Tests processes that are frozen inside a transaction, as a suspended virtual machine is. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Latch, Layer, Schema } from "effect"
import { Backend, DgenServer, Jobs } from "effect-dgen"
import type { World } from "../../../src/testing/Simulation.ts"
import { Current, Unindexed } from "../../server/features/indexes/users.ts"
import { containing } from "../../support/matchers.ts"
import { tenant, test } from "./counters.ts"

/** Runs a program whose backend runs `onRead` before each read. */
const withReadHook = <A, E, R>(onRead: (key: Uint8Array) => Effect.Effect<void>, program: Effect.Effect<A, E, R>) =>
  Effect.updateService(program, Backend.Backend, (backend) => ({
    ...backend,
    begin: Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
      readVersion: driver.readVersion,
      get: (key) => Effect.andThen(onRead(key), () => driver.get(key)),
      getRange: (begin, end, options) => Effect.andThen(onRead(begin), () => driver.getRange(begin, end, options)),
      commit: (request, onPreCommit) => driver.commit(request, onPreCommit),
      close: () => driver.close()
    }))
  }))

/**
 * Runs two processes across six full minutes. During five of them, one process is frozen in transactions that have read
 * the clock but not yet the store.
 */
const runWithFreeze = <E>(world: World, program: Effect.Effect<unknown, E, Backend.Backend>) =>
  Effect.gen(function*() {
    yield* Effect.sleep(90_000 - (yield* Clock.currentTimeMillis) % 60_000)
    const isRunning = yield* Latch.make(true)
    yield* world.spawn("frozen", withReadHook(() => isRunning.await, program))
    yield* Effect.andThen(Effect.sleep("29 seconds"), isRunning.close)
    yield* world.spawn("healthy", program)
    yield* Effect.andThen(Effect.sleep("270 seconds"), isRunning.open)
    yield* Effect.sleep("1 minute")
  })

class Ticker extends DgenServer.Service<Ticker>()("Ticker", {
  state: Schema.Int,
  messages: { Tick: DgenServer.cast() }
}) {}

const behaviour = Ticker.behaviour({
  init: Effect.succeed(0),
  handlers: { Tick: (_, ticks) => DgenServer.noReply(ticks + 1) }
})

/** A finished job is removed, so its id does not prevent a second job for the same occurrence. */
const Reports = Jobs.make("reports", { data: Schema.Null, retention: 0 })

describe("a process that is frozen inside a transaction", () => {
  test("a frozen consumer does not repeat an occurrence of a repeating timer", (world) =>
    Effect.gen(function*() {
      const consumer = Effect.gen(function*() {
        const ticker = yield* Ticker.start(behaviour, { tuid: ["Ticker"] })
        if ((yield* ticker.timers).length === 0) yield* ticker.castLater("Tick", { cron: "* * * * *" })
        return yield* Effect.never
      })
      yield* runWithFreeze(world, Effect.provide(Effect.scoped(consumer), tenant))
      assert.strictEqual(yield* (yield* Ticker.client()).state, 6)
    }))

  test("a frozen scheduler does not repeat an occurrence of a cron schedule", (world) =>
    Effect.gen(function*() {
      let runs = 0
      const worker = Reports.layerWorker(() => Effect.sync(() => void runs++))
      yield* world.spawn("worker", Effect.provide(Layer.launch(worker), tenant))
      const schedule = Reports.layerCron("minutely", { cron: "* * * * *", data: null, missed: "all" })
      yield* runWithFreeze(world, Effect.provide(Layer.launch(schedule), tenant))
      assert.strictEqual(runs, 6)
    }))

  test("an index becomes ready within a minute after a repair, however long its host was frozen", (world) =>
    Effect.gen(function*() {
      yield* Effect.all([Unindexed.write("ada", "a@"), Unindexed.write("bob", "a@")])
      let isFreezing = false
      const isHeader = containing("header")
      const onRead = (key: Uint8Array) =>
        Effect.suspend(() => {
          if (!isFreezing || !isHeader(key)) return Effect.void
          isFreezing = false
          return Effect.sleep("10 minutes")
        })
      yield* world.spawn("host", withReadHook(onRead, Effect.provide(Layer.launch(Current.layer()), tenant)))
      yield* Effect.sleep("1 minute")
      assert.strictEqual(yield* Current.status, "problems")
      // A change of the holder makes the host retry the problem.
      isFreezing = true
      yield* Current.write("ada", "a@")
      yield* Effect.sleep("11 minutes")
      yield* Current.write("ada", "b@")
      yield* Effect.sleep("1 minute")
      assert.strictEqual(yield* Current.status, "ready")
    }))
})
