/** Tests prefetching and poison-job isolation. */
import { assert } from "@effect/vitest"
import { Deferred, Effect, Option } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { until } from "../support/until.ts"
import { StoreCounts } from "./queues.ts"
import { jobsSuite } from "./suite.ts"
import { Data, data, inOtherProcess, openLayer, pass, SHORT_LEASE } from "./support.ts"

const { transact } = Tenant

/** Waits until exactly `count` jobs are running. */
const running = <A>(type: Jobs.JobType<A>, count: number) =>
  until(transact(type.counts), (counts) => counts.running === count)

/**
 * Advances the clock until `count` jobs are in `state`. The clock must advance because a worker may briefly delay a
 * commit to batch more results.
 */
const advanceUntilCount = <A>(type: Jobs.JobType<A>, state: "finished" | "running", count: number) =>
  Effect.repeat(Effect.andThen(pass(1), transact(type.counts)), { until: (counts) => counts[state] === count })

const QUICK = 400
const SLOW = 40

/** A duration longer than any prefetched job waits for a handler. */
const PREFETCH_EXPIRY = "10 millis"

/**
 * Maximum number of setup attempts. A worker stops prefetching for a while if time passes inside a handler, so the
 * setup can fail.
 */
const MAX_SETUP_ATTEMPTS = 20

/** Starts a worker on fast jobs followed by slow jobs. The first slow job blocks until the returned gate is opened. */
const startMixedLoad = Effect.fnUntraced(function*(name: string) {
  const Mixed = Jobs.make(name, { data: Data })
  const reached = yield* Deferred.make<void>()
  const gate = yield* Deferred.make<void>()
  const started: Array<unknown> = []
  const isSlow = (id: unknown) => typeof id === "number" && id >= QUICK
  const worker = Mixed.layerWorker((job) =>
    Effect.gen(function*() {
      if (job.id === QUICK) {
        yield* Deferred.succeed(reached, undefined)
        yield* Deferred.await(gate)
      } else if (isSlow(job.id) || job.id === "urgent") started.push(job.id)
    })
  )
  yield* transact(
    Effect.forEach(
      Array.from({ length: QUICK + SLOW }, (_, i) => i),
      (i) => Mixed.add(i, data(i), { scheduledAt: 1_000 + i })
    )
  )
  const close = yield* openLayer(worker)
  yield* Deferred.await(reached)
  const { running } = yield* advanceUntilCount(Mixed, "finished", QUICK)
  return { Mixed, begun: started, close, worker, running, go: Deferred.succeed(gate, undefined) }
})

/**
 * Returns a worker that is blocked in the first slow job and has prefetched others. It releases them when the clock
 * advances.
 */
const startBlockedWorker = Effect.fnUntraced(function*(name: string) {
  for (let attempt = 0; attempt < MAX_SETUP_ATTEMPTS; attempt++) {
    const started = yield* startMixedLoad(`${name} ${attempt}`)
    if (started.running > 1) return started
    yield* started.go
    yield* started.close
  }
  return assert.fail("no worker prefetched any jobs")
})

jobsSuite("prefetching and poison-job isolation", ({ live, timed }) => {
  timed(
    "jobs that a blocked worker had prefetched are run by another worker",
    1_000_000,
    Effect.gen(function*() {
      const { Mixed, begun: started, go: gate, worker } = yield* startBlockedWorker("shared")
      yield* pass(PREFETCH_EXPIRY)
      yield* inOtherProcess(Effect.andThen(
        openLayer(worker),
        advanceUntilCount(Mixed, "finished", QUICK + SLOW - 1)
      ))
      assert.strictEqual(started.length, SLOW - 1)
      yield* gate
      yield* advanceUntilCount(Mixed, "finished", QUICK + SLOW)
      const { items } = yield* transact(Mixed.list({ limit: 1_000 }))
      // Releasing a job does not use up an attempt.
      assert.deepStrictEqual([...new Set(items.map(({ attempts }) => attempts))], [1])
    })
  )

  timed(
    "a higher-priority job runs next, however many jobs were prefetched",
    1_000_000,
    Effect.gen(function*() {
      const { Mixed, begun: started, go: gate } = yield* startBlockedWorker("urgency")
      yield* transact(Mixed.add("urgent", data(0), { priority: 100 }))
      yield* pass(PREFETCH_EXPIRY)
      yield* advanceUntilCount(Mixed, "running", 1)
      yield* gate
      yield* advanceUntilCount(Mixed, "finished", QUICK + SLOW + 1)
      assert.deepStrictEqual(started.slice(0, 2), ["urgent", QUICK + 1])
    })
  )

  timed(
    "pausing a job type releases prefetched jobs that have not started",
    1_000_000,
    Effect.gen(function*() {
      const { Mixed, begun: started, close, go: gate } = yield* startBlockedWorker("paused")
      yield* transact(Mixed.pause)
      yield* pass(PREFETCH_EXPIRY)
      yield* advanceUntilCount(Mixed, "running", 1)
      yield* gate
      yield* advanceUntilCount(Mixed, "running", 0)
      yield* close
      assert.deepStrictEqual(started, [])
      assert.deepInclude(
        yield* transact(Mixed.counts),
        { pending: SLOW - 1, running: 0, finished: QUICK + 1, dead: 0 }
      )
    })
  )

  live(
    "a lone worker keeps the order of its jobs when a slow one makes it release those that it has prefetched",
    Effect.gen(function*() {
      const Ordered = Jobs.make("ordered", { data: Data })
      const ids = Array.from({ length: 120 }, (_, i) => i)
      yield* transact(Effect.forEach(ids, (i) => Ordered.add(i, data(i))))
      const store = new StoreCounts()
      store.beforeCommit = () => Effect.sleep(10)
      const started: Array<unknown> = []
      const worker = Ordered.layerWorker((job) => {
        started.push(job.id)
        return Effect.sleep(job.data.done % 20 === 19 ? 25 : 1)
      })
      const done = until(transact(Ordered.counts), ({ finished }) => finished === ids.length)
      yield* store.of(inOtherProcess(Effect.provide(done, worker)))
      assert.deepStrictEqual(started, ids)
    })
  )

  for (const maxAttempts of [2, 3, Infinity]) {
    live(
      `jobs whose leases expired repeatedly run in isolation and finish (maxAttempts: ${maxAttempts})`,
      Effect.gen(function*() {
        const Poison = Jobs.make(`poison ${maxAttempts}`, { data: Data, leaseTimeout: SHORT_LEASE, maxAttempts })
        const expirations = Math.min(4, maxAttempts - 1)
        const ids = [0, 1, 2, 3, 4]
        yield* transact(Effect.forEach(ids, (i) => Poison.add(i, data(i))))
        for (let expiration = 0; expiration < expirations; expiration++) {
          // Simulates a process that claims the jobs and crashes.
          for (const _ of ids) Option.getOrThrow(yield* Poison.accept())
          yield* running(Poison, 0)
        }
        yield* transact(Effect.forEach([10, 11, 12, 13], (i) => Poison.add(i, data(i))))
        const now = new Set<number>()
        const concurrentSets: Array<ReadonlyArray<number>> = []
        yield* openLayer(Poison.layerWorker((job) =>
          Effect.gen(function*() {
            now.add(job.id as number)
            concurrentSets.push([...now])
            yield* Effect.sleep(1)
            now.delete(job.id as number)
          }), { concurrency: 5 }))
        yield* until(transact(Poison.counts), ({ finished }) => finished === 9)
        // Only jobs that were added after the crashes ran concurrently with other jobs.
        const overlaps = concurrentSets.filter((overlap) => overlap.length > 1)
        assert.isTrue(overlaps.every((overlap) => overlap.every((id) => id >= 10)), JSON.stringify(overlaps))
      })
    )
  }

  live(
    "a suspected poison job neither waits indefinitely for long-running jobs nor blocks other jobs indefinitely",
    Effect.gen(function*() {
      const Poison = Jobs.make("patient", { data: Data, leaseTimeout: SHORT_LEASE, maxAttempts: 2 })
      yield* transact(Poison.add("suspect", data(0)))
      Option.getOrThrow(yield* Poison.accept())
      yield* running(Poison, 0)
      const gate = yield* Deferred.make<void>()
      const started = yield* Deferred.make<void>()
      // The job "other" must run while the job "long" is still running.
      yield* transact(Poison.add("long", data(0), { priority: 1 }))
      yield* openLayer(Poison.layerWorker((job) =>
        job.id === "long"
          ? Effect.andThen(Deferred.succeed(started, undefined), Deferred.await(gate))
          : job.id === "other"
          ? Effect.asVoid(Deferred.succeed(gate, undefined))
          : Effect.void, { concurrency: 2 }))
      yield* Deferred.await(started)
      yield* transact(Poison.add("other", data(0)))
      yield* until(transact(Poison.counts), ({ finished }) => finished === 3)
    })
  )
})
