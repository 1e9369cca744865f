/** Tests jobs under elapsed time and wall-clock jumps, with a test clock and the memory backend. */
import { assert, describe, it } from "@effect/vitest"
import { Clock, Deferred, Duration, Effect, Fiber, Latch, Layer, Logger, Option, Schema, type Scope } from "effect"
import { Backend, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { interceptCommits } from "../support/commits.ts"
import { memoryWithCommitHook } from "../support/driver.ts"
import { idle } from "../support/idle.ts"
import { inOtherProcess, openLayer, pass, setClock } from "./support.ts"

const { transact } = Tenant
const Data = Schema.Struct({ n: Schema.Number })
const Work = Jobs.make("work", { data: Data })
const HOUR = 3_600_000

type Services = Tenant.Tenant | Backend.Backend | Scope.Scope

const timed = (
  title: string,
  test: (clock: { aheadMillis: number }) => Effect.Effect<void, unknown, Services>,
  backend: typeof MemoryBackend.layer = MemoryBackend.layer
) =>
  it.effect(title, () =>
    Effect.flatMap(Clock.Clock, (clock) => {
      const { set, offsetClock } = setClock(clock)
      return test(set).pipe(
        Effect.scoped,
        Effect.provide(Tenant.layer(["clock"]).pipe(Layer.provideMerge(backend))),
        Effect.provideService(Clock.Clock, offsetClock)
      )
    }).pipe(Effect.provide(Logger.layer([]))))

/** Returns a worker whose handlers block until `handlers.end` runs, and counters of their runs and interruptions. */
const blockingWorker = (type: Jobs.JobType<{ readonly n: number }>) => {
  const gate = Deferred.makeUnsafe<void>()
  const handlers = { runs: 0, interrupted: 0, end: Deferred.succeed(gate, undefined) }
  const worker = type.layerWorker(() => {
    handlers.runs++
    return Effect.onInterrupt(Deferred.await(gate), () => Effect.sync(() => void handlers.interrupted++))
  })
  return { life: handlers, worker }
}

/** Returns a backend that delays each commit with writes by `latency.millis`. */
const slowBackend = (latency: { millis: number }) =>
  memoryWithCommitHook((_, commit) => Effect.andThen(Effect.sleep(latency.millis), commit))

/**
 * Returns a backend that delays the reply to one commit by `stall.replyDelayMillis`. After that reply, new transactions
 * block until the latch `stall.store` is opened.
 */
const stallingBackend = (stall: { replyDelayMillis: number; readonly store: Latch.Latch }) =>
  Layer.effect(
    Backend.Backend,
    Effect.map(
      Backend.Backend,
      (backend) =>
        interceptCommits({ ...backend, begin: Effect.andThen(stall.store.await, backend.begin) }, (_, commit) => {
          const { replyDelayMillis } = stall
          if (replyDelayMillis === 0) {
            return commit
          }
          stall.replyDelayMillis = 0
          return Effect.tap(commit, Effect.andThen(Effect.sleep(replyDelayMillis), stall.store.close))
        })
    )
  ).pipe(Layer.provide(MemoryBackend.layer))

describe("due times", () => {
  for (const delay of ["10 minutes", "1 day"] as const) {
    timed(
      `a job due in ${delay} is claimed within a minute of its due time after the machine was suspended`,
      (clock) =>
        Effect.gen(function*() {
          yield* transact(Work.add("one", { n: 1 }, { delay }))
          const fiber = yield* Effect.forkChild(Work.accept())
          yield* pass("90 seconds")
          assert.isUndefined(fiber.pollUnsafe())
          clock.aheadMillis += Duration.toMillis(Duration.fromInputUnsafe(delay))
          yield* pass("1 minute")
          assert.strictEqual(Option.getOrThrow(yield* Fiber.join(fiber)).id, "one")
        })
    )
  }

  timed(
    "a job is not claimed before its due time when the clock is set back",
    (clock) =>
      Effect.gen(function*() {
        yield* transact(Work.add("one", { n: 1 }, { delay: "10 minutes" }))
        const fiber = yield* Effect.forkChild(Work.accept())
        yield* pass("1 minute")
        clock.aheadMillis -= HOUR
        yield* pass("68 minutes")
        assert.isUndefined(fiber.pollUnsafe())
        yield* pass("1 minute")
        assert.strictEqual(Option.getOrThrow(yield* Fiber.join(fiber)).id, "one")
      })
  )

  timed(
    "the timeouts of accept and wait use monotonic time",
    (clock) =>
      Effect.gen(function*() {
        yield* transact(Work.add("one", { n: 1 }, { delay: "10 days" }))
        const subscription = yield* Work.subscribe("one")
        const accepted = yield* Effect.forkChild(Work.accept({ timeout: "10 minutes" }))
        const waited = yield* Effect.forkChild(Jobs.wait(subscription, { timeout: "10 minutes" }))
        yield* pass("5 minutes")
        clock.aheadMillis -= HOUR
        yield* pass("5 minutes")
        assert.isTrue(Option.isNone(yield* Fiber.join(accepted)))
        assert.isTrue(Option.isNone(yield* Fiber.join(waited)))
      })
  )

  timed(
    "a finished job is removed soon after its retention ends, even if the machine was suspended",
    (clock) =>
      Effect.gen(function*() {
        const Retained = Jobs.make("kept", { data: Data, retention: "1 day" })
        yield* transact(Retained.add("one", { n: 1 }))
        yield* transact(Retained.finish(Option.getOrThrow(yield* Retained.accept())))
        yield* pass("1 minute")
        clock.aheadMillis += 24 * HOUR
        yield* pass("1 minute")
        // The cleaner also sleeps between two scans.
        yield* pass("1 minute")
        assert.strictEqual((yield* Effect.flip(transact(Retained.getState("one"))))._tag, "JobNotFound")
      })
  )
})

describe("rate limits after the clock was two years ahead", () => {
  const YEARS = 2 * 365 * 24 * HOUR
  const rate = { limit: 1, window: "10 seconds" } as const
  timed(
    "a job type's rate limit blocks no jobs once a clock that was two years ahead is corrected",
    (clock) =>
      Effect.gen(function*() {
        const Rated = Jobs.make("rated", { data: Data, rateLimit: rate })
        const runs: Array<unknown> = []
        yield* openLayer(Rated.layerWorker(({ id }) => Effect.sync(() => void runs.push(id))))
        clock.aheadMillis += YEARS
        yield* transact(Effect.forEach([1, 2, 3], (n) => Rated.add(n, { n })))
        yield* pass("1 second")
        clock.aheadMillis -= YEARS
        yield* pass("2 minutes")
        assert.deepStrictEqual(runs, [1, 2, 3])
      })
  )

  timed(
    "a concurrency key's rate limit blocks no jobs once a clock that was two years ahead is corrected",
    (clock) =>
      Effect.gen(function*() {
        const Rated = Jobs.make("rated", { data: Data, rateLimitPerConcurrencyKey: rate })
        const runs: Array<unknown> = []
        yield* openLayer(Rated.layerWorker(({ id }) => Effect.sync(() => void runs.push(id))))
        clock.aheadMillis += YEARS
        yield* transact(Effect.forEach([1, 2], (n) => Rated.add(n, { n }, { concurrencyKey: "k" })))
        yield* pass("1 second")
        clock.aheadMillis -= YEARS
        yield* transact(Effect.forEach([3, 4], (n) => Rated.add(n, { n }, { concurrencyKey: "k" })))
        yield* pass("2 minutes")
        assert.deepStrictEqual(runs, [1, 2, 3, 4])
      })
  )
})

describe("several definitions of one job type", () => {
  timed(
    "the retention of a running worker applies even if the cleaner is sleeping under another definition",
    () =>
      Effect.gen(function*() {
        const Observer = Jobs.make("kept", { data: Data })
        const Retained = Jobs.make("kept", { data: Data, retention: "1 second" })
        yield* transact(Observer.add("one", { n: 1 }))
        yield* transact(Observer.finish(Option.getOrThrow(yield* Observer.accept())))
        yield* pass("1 minute")
        const close = yield* openLayer(Retained.layerWorker(() => Effect.void))
        yield* pass("1 minute")
        assert.strictEqual((yield* Effect.flip(transact(Observer.getState("one"))))._tag, "JobNotFound")
        yield* close
      })
  )
})

describe("leases", () => {
  for (const ahead of [HOUR, -HOUR]) {
    timed(
      `a live worker keeps its lease when the clock is set ${ahead > 0 ? "forward" : "back"}`,
      (clock) =>
        Effect.gen(function*() {
          const Long = Jobs.make("long", { data: Data, leaseTimeout: "10 minutes" })
          const { life: handlers, worker } = blockingWorker(Long)
          yield* transact(Long.add("one", { n: 1 }))
          yield* openLayer(worker)
          yield* idle
          // The rescuer of another process sees the lease before the clock jumps.
          yield* inOtherProcess(Effect.gen(function*() {
            yield* Effect.scoped(Long.subscribe("one"))
            yield* pass("1 second")
            clock.aheadMillis += ahead
            for (let minute = 0; minute < 30; minute++) yield* pass("1 minute")
          }))
          assert.deepStrictEqual([handlers.runs, handlers.interrupted], [1, 0])
          const [job] = (yield* transact(Long.list())).items
          assert.deepStrictEqual([job!.state, job!.attempts], ["running", 1])
          yield* handlers.end
        })
    )
  }

  // Lease timeout in milliseconds. The commit delays below must fit in a transaction's limit of five seconds.
  const TIMEOUT = 10_000
  const latency = { millis: 0 }
  timed(
    "a worker keeps its lease for many lease timeouts when each commit takes nearly half of the timeout",
    () =>
      Effect.gen(function*() {
        const Long = Jobs.make("long", { data: Data, leaseTimeout: TIMEOUT })
        const { life: handlers, worker } = blockingWorker(Long)
        yield* transact(Long.add("one", { n: 1 }))
        latency.millis = 0.45 * TIMEOUT
        yield* openLayer(worker)
        for (let step = 0; step < 50; step++) yield* pass(TIMEOUT / 5)
        const observed = [handlers.runs, handlers.interrupted]
        // Completion is not under test, so its commit is not delayed.
        latency.millis = 0
        yield* handlers.end
        for (let step = 0; step < 5; step++) yield* pass(TIMEOUT / 5)
        assert.deepStrictEqual(observed, [1, 0])
        const [job] = (yield* transact(Long.list())).items
        assert.deepStrictEqual([job!.state, job!.attempts], ["finished", 1])
      }),
    slowBackend(latency)
  )

  const stall = { replyDelayMillis: 0, store: Latch.makeUnsafe(true) }
  timed(
    "a lease's age counts from the commit of its claim, even if other leases were renewed before the reply",
    () =>
      Effect.gen(function*() {
        const Long = Jobs.make("long", { data: Data, leaseTimeout: TIMEOUT })
        const started = new Map<unknown, number>()
        const interrupted = new Map<unknown, number>()
        // Records only the first run, because a job whose lease was lost runs again.
        const recordTime = (times: Map<unknown, number>, id: unknown) =>
          Effect.map(
            Clock.currentTimeMillis,
            (now) => void (times.has(id) || times.set(id, Math.round(now / 100) * 100))
          )
        yield* openLayer(Long.layerWorker((job) =>
          Effect.andThen(recordTime(started, job.id), Effect.never).pipe(
            Effect.onInterrupt(() => recordTime(interrupted, job.id))
          ), { concurrency: 2, shutdownGrace: 0 }))
        yield* transact(Long.add("one", { n: 1 }))
        yield* idle
        yield* pass(0.65 * TIMEOUT)
        yield* transact(Long.pause)
        yield* transact(Long.add("two", { n: 2 }))
        yield* idle
        yield* transact(Long.resume)
        // The next commit claims the second job. Its reply is late, and the store then stops responding.
        stall.replyDelayMillis = 0.45 * TIMEOUT
        for (let step = 0; step < 170; step++) yield* pass(TIMEOUT / 100)
        yield* stall.store.open
        yield* idle
        assert.deepStrictEqual(Object.fromEntries(started), { one: 0, two: 1.1 * TIMEOUT })
        assert.deepStrictEqual(Object.fromEntries(interrupted), { one: 2 * TIMEOUT, two: 1.65 * TIMEOUT })
      }),
    stallingBackend(stall)
  )
})
