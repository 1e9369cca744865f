/**
 * The number of round trips that a transaction makes to a remote store. Independent reads run concurrently, so the
 * number does not grow with the batch size.
 */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Exit, Fiber, Latch, Layer, Schema } from "effect"
import { Backend, DgenServer, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { until } from "../../support/until.ts"

/** The number of round trips of each writing transaction, in commit order. */
interface RoundTripLog {
  readonly roundTrips: Array<number>
}

/** Makes the memory backend behave like a remote store, in which a read completes one scheduler tick later. */
const remoteBackend = (backend: Backend.Backend["Service"], log: RoundTripLog): Backend.Backend["Service"] => ({
  ...backend,
  commitCanBeUnknown: true,
  isRemote: true,
  begin: Effect.map(backend.begin, (driver): Backend.DriverTransaction => {
    let roundTrips = 0
    let pendingReads = 0
    const read = <A, E>(effect: Effect.Effect<A, E>): Effect.Effect<A, E> =>
      Effect.suspend(() => {
        if (pendingReads++ === 0) roundTrips++
        return Effect.ensuring(Effect.andThen(Effect.yieldNow, effect), Effect.sync(() => pendingReads--))
      })
    return {
      readVersion: driver.readVersion,
      get: (key) => read(driver.get(key)),
      getRange: (begin, end, options) => read(driver.getRange(begin, end, options)),
      commit: (request, accepted) => {
        if (request.mutations.length > 0) log.roundTrips.push(roundTrips)
        return driver.commit(request, accepted)
      },
      close: () => driver.close()
    }
  })
})

const remoteTenant = (log: RoundTripLog) =>
  Tenant.layer(["round trips"]).pipe(
    Layer.provide(Layer.effect(
      Backend.Backend,
      Effect.map(
        Layer.build(MemoryBackend.layer),
        (context) => remoteBackend(Context.get(context, Backend.Backend), log)
      )
    ))
  )

/**
 * Runs a program on the simulated remote store. `measure` runs an effect and returns the round trips of its
 * transactions.
 */
const countRoundTrips = <A, E, R>(
  program: (
    measure: <B, E2, R2>(part: Effect.Effect<B, E2, R2>) => Effect.Effect<ReadonlyArray<number>, E2, R2>
  ) => Effect.Effect<A, E, R>
) => {
  const log: RoundTripLog = { roundTrips: [] }
  return Effect.provide(
    program((part) =>
      Effect.map(Effect.andThen(Effect.sync(() => (log.roundTrips.length = 0)), part), () => [...log.roundTrips])
    ),
    remoteTenant(log)
  )
}

class Counter extends DgenServer.Service<Counter>()("RoundTripCounter", {
  state: Schema.Struct({ count: Schema.Int }),
  messages: { Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int }) }
}) {}

const counting = Counter.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: { Add: (by, { count }) => DgenServer.reply(count + by, { count: count + by }) }
})

describe("round trips", () => {
  it.effect("a batch of fifty calls takes as many round trips as a batch of two", () =>
    countRoundTrips((measure) =>
      Effect.gen(function*() {
        const options = { tuid: ["Counter"], consumeK: 50 }
        const measureBatch = (calls: number) =>
          Effect.gen(function*() {
            const caller = yield* Counter.start(counting, { ...options, consume: false })
            const fibers = yield* Effect.forEach(
              Array.from({ length: calls }, () => 1),
              (by) => Effect.forkChild(caller.call("Add", by))
            )
            yield* until(caller.queueLength, (length) => length === calls)
            const roundTrips = yield* measure(Effect.scoped(Effect.gen(function*() {
              yield* Counter.start(counting, options)
              for (const fiber of fibers) assert.isTrue(Exit.isSuccess(yield* Fiber.await(fiber)))
            })))
            return Math.max(...roundTrips)
          })
        const few = yield* measureBatch(2)
        assert.strictEqual(yield* measureBatch(50), few)
      })
    ).pipe(Effect.scoped))

  const leaseTimeout = 30_000
  const Work = Jobs.make("work", { data: Schema.Int, leaseTimeout })

  const addAll = (count: number) =>
    Tenant.transact(Effect.forEach(Array.from({ length: count }, (_, id) => id), (id) => Work.add(id, id)))

  const untilAll = (count: number, state: "running" | "pending" | "finished") =>
    until(Tenant.transact(Work.counts), (counts) => counts[state] === count)

  it.effect("claiming, renewing and completing fifty jobs takes as many round trips as for two", () =>
    Effect.gen(function*() {
      const measureLifecycle = (count: number) =>
        countRoundTrips((measure) =>
          Effect.gen(function*() {
            const gate = yield* Latch.make(false)
            const worker = Layer.build(Work.layerWorker(() => gate.await, { concurrency: count }))
            yield* addAll(count)
            const claiming = yield* measure(Effect.andThen(worker, untilAll(count, "running")))
            const renewing = yield* measure(TestClock.adjust(leaseTimeout / 2))
            const completing = yield* measure(Effect.andThen(gate.open, untilAll(count, "finished")))
            return [claiming, renewing, completing].map((roundTrips) => Math.max(...roundTrips))
          })
        ).pipe(Effect.scoped)
      const few = yield* measureLifecycle(2)
      assert.isTrue(few.every((roundTrips) => roundTrips > 0), String(few))
      assert.deepStrictEqual(yield* measureLifecycle(50), few)
    }))

  it.effect("rescuing fifty jobs with expired leases takes as many round trips as rescuing two", () =>
    Effect.gen(function*() {
      const measureExpiry = (count: number) =>
        countRoundTrips((measure) =>
          Effect.gen(function*() {
            yield* addAll(count)
            yield* Effect.repeat(Work.accept(), { times: count - 1 })
            // Advances the clock until the rescuer has seen the leases expire, regardless of when it first polled.
            const roundTrips = yield* measure(Effect.repeat(
              Effect.andThen(TestClock.adjust(leaseTimeout / 2), Tenant.transact(Work.counts)),
              { until: (counts) => counts.pending === count }
            ))
            return Math.max(...roundTrips)
          })
        )
      const few = yield* measureExpiry(2)
      assert.isAbove(few, 0)
      assert.strictEqual(yield* measureExpiry(50), few)
    }))
})
