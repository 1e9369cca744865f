/** Tests rate limits, which bound the number of job starts per time window across all processes. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Fiber, Layer, Schedule } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { CurrentAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { idle } from "../support/idle.ts"
import { containing } from "../support/matchers.ts"
import { virtualOnly } from "../support/suiteTime.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, allKeys, Data, data, inOtherProcess, openLayer, pass } from "./support.ts"

const { transact } = Tenant
const WINDOW = 10_000
const LIMIT = 3

interface Start {
  readonly id: unknown
  readonly at: number
}

/** Returns a worker that records the start time of each handler. */
const recordingWorker = (type: Jobs.JobType<any>, starts: Array<Start>) =>
  type.layerWorker((job) =>
    Effect.map(Clock.currentTimeMillis, (at) => {
      starts.push({ id: job.id, at })
    }), { concurrency: 2 })

/** Asserts that no window contains more starts than the limit. */
const assertWithinLimit = (starts: ReadonlyArray<Start>) => {
  const times = starts.map(({ at }) => at).toSorted((a, b) => a - b)
  for (let i = LIMIT; i < times.length; i++) {
    assert.isAtLeast(times[i]! - times[i - LIMIT]!, WINDOW, JSON.stringify(times))
  }
}

const add = (type: Jobs.JobType<{ url: string; done: number }>, ids: ReadonlyArray<number>, concurrencyKey?: string) =>
  transact(Effect.forEach(ids, (id) => type.add(id, data(id), { concurrencyKey, scheduledAt: 1 + id })))

const range = (count: number, from = 0) => Array.from({ length: count }, (_, i) => from + i)

/** Advances the clock until `count` jobs are finished. */
const untilFinished = (type: Jobs.JobType<any>, count: number) =>
  Effect.repeat(Effect.andThen(pass(WINDOW / 8), transact(type.counts)), {
    until: ({ finished }) => finished === count
  })

jobsSuite("rate limits", ({ live, timed: byClock }) => {
  // Advancing the clock while a watch notification is in flight would expire leases.
  const timed = virtualOnly(byClock)
  timed(
    "rateLimit bounds the job starts per window across all processes",
    100_000,
    Effect.gen(function*() {
      const Rated = Jobs.make("rated", { data: Data, rateLimit: { limit: LIMIT, window: WINDOW } })
      const starts: Array<Start> = []
      yield* openLayer(recordingWorker(Rated, starts))
      const { path } = yield* CurrentTenant
      yield* openLayer(Layer.provide(recordingWorker(Rated, starts), Layer.fresh(Tenant.layer(path))))
      yield* add(Rated, range(4))
      yield* pass(WINDOW / 2)
      assert.strictEqual(starts.length, LIMIT)
      yield* add(Rated, range(6, 4))
      yield* untilFinished(Rated, 10)
      assertWithinLimit(starts)
      // The limit is also fully used: the last job starts in the fourth window.
      assert.isBelow(starts.at(-1)!.at - starts[0]!.at, 4 * WINDOW)
    })
  )

  timed(
    "a concurrency key's rate limit bounds its job starts, preserves their order and blocks no other keys",
    100_000,
    Effect.gen(function*() {
      const Rated = Jobs.make("rated keys", {
        data: Data,
        rateLimitPerConcurrencyKey: { limit: LIMIT, window: WINDOW }
      })
      const starts: Array<Start> = []
      yield* add(Rated, range(8), "busy")
      yield* add(Rated, [100, 101], "calm")
      yield* add(Rated, [200, 201, 202, 203])
      yield* openLayer(recordingWorker(Rated, starts))
      // Lets all jobs that can start immediately do so before the clock advances.
      yield* idle
      yield* pass(1_000)
      // Jobs without a concurrency key have no limit.
      assert.sameMembers(starts.map(({ id }) => id), [0, 1, 2, 100, 101, 200, 201, 202, 203])
      yield* add(Rated, [8], "busy")
      yield* untilFinished(Rated, 15)
      const busy = starts.filter(({ id }) => (id as number) < 100)
      assert.deepStrictEqual(busy.map(({ id }) => id), range(9))
      assertWithinLimit(busy)
      assert.isBelow(busy.at(-1)!.at - busy[0]!.at, 3 * WINDOW)
      const isBusy = containing("busy")
      assert.isTrue((yield* allKeys).some(({ key }) => isBusy(key)))
      // The rate entries of unused concurrency keys are cleared.
      yield* pass(3 * WINDOW)
      yield* add(Rated, [300])
      yield* untilFinished(Rated, 16)
      assert.isFalse((yield* allKeys).some(({ key }) => isBusy(key) || Buffer.from(key).includes("calm")))
    })
  )

  live(
    "a rate limit also applies to accept in another process",
    Effect.gen(function*() {
      const Rated = Jobs.make("accepted", { data: Data, rateLimit: { limit: 1, window: "1 day" } })
      yield* add(Rated, range(2))
      assert.isDefined(yield* acceptNow(Rated))
      assert.isUndefined(yield* inOtherProcess(acceptNow(Rated)))
      assert.deepInclude(yield* transact(Rated.counts), { pending: 1, running: 1, finished: 0, dead: 0 })
    })
  )

  live(
    "an immediate job waits for its key's rate limit, and a job without a key is claimed before it",
    Effect.gen(function*() {
      const Rated = Jobs.make("immediate", { data: Data, rateLimitPerConcurrencyKey: { limit: 1, window: "1 day" } })
      yield* transact(Effect.forEach(["a", "b"], (id) => Rated.add(id, data(1), { concurrencyKey: "k" })))
      yield* transact(Rated.add("free", data(1)))
      const claimed = [yield* acceptNow(Rated), yield* inOtherProcess(acceptNow(Rated)), yield* acceptNow(Rated)]
      assert.sameMembers(claimed.map((job) => job?.id), ["a", "free", undefined])
      const [waiting] = (yield* transact(Rated.list({ state: "pending" }))).items
      assert.strictEqual(waiting!.id, "b")
    })
  )

  timed(
    "a repeatedly failing job does not starve the other jobs of its rate-limited key",
    100_000,
    Effect.gen(function*() {
      const Rated = Jobs.make("failing", {
        data: Data,
        retry: Schedule.spaced(1),
        rateLimitPerConcurrencyKey: { limit: 1, window: WINDOW }
      })
      const runs: Array<unknown> = []
      yield* transact(Effect.forEach(["a", "b"], (id) => Rated.add(id, data(1), { concurrencyKey: "k" })))
      yield* openLayer(Rated.layerWorker((job) =>
        Effect.suspend(() => {
          runs.push(job.id)
          return job.id === "a" ? Effect.fail("never") : Effect.void
        })
      ))
      // The failing job has already waited for a rate limit slot before the other jobs are added.
      yield* Effect.repeat(pass(WINDOW / 8), { until: () => runs.length === 4 })
      yield* transact(Effect.forEach(["c", "d"], (id) => Rated.add(id, data(1), { concurrencyKey: "k" })))
      yield* Effect.repeat(pass(WINDOW / 8), { until: () => runs.length === 7 })
      assert.includeMembers(runs.slice(4), ["c", "d"])
    })
  )

  timed(
    "a released job stays first among the jobs of its rate-limited key",
    100_000,
    Effect.gen(function*() {
      const Rated = Jobs.make("released", { data: Data, rateLimitPerConcurrencyKey: { limit: 1, window: WINDOW } })
      yield* transact(Effect.forEach(["a", "b"], (id) => Rated.add(id, data(1), { concurrencyKey: "k" })))
      const [job] = [yield* acceptNow(Rated), yield* acceptNow(Rated)]
      yield* transact(Rated.release(job!))
      const next = Effect.repeat(Effect.andThen(pass(WINDOW / 8), acceptNow(Rated)), {
        until: (job) => job !== undefined
      })
      assert.deepStrictEqual([(yield* next)!.id, (yield* next)!.id], ["a", "b"])
    })
  )

  timed(
    "rate entries of concurrency keys are cleared as fast as they are written",
    100_000,
    Effect.gen(function*() {
      const Rated = Jobs.make("many keys", {
        data: Data,
        retention: 0,
        rateLimitPerConcurrencyKey: { limit: LIMIT, window: WINDOW }
      })
      yield* openLayer(Rated.layerWorker(() => Effect.void, { concurrency: 200 }))
      const logs: Array<number> = []
      for (const round of range(6)) {
        yield* transact(
          Effect.forEach(range(150), (i) => Rated.add(i, data(i), { concurrencyKey: `of round ${round}/${i}` }))
        )
        yield* Effect.repeat(Effect.andThen(pass(1), transact(Rated.counts)), {
          until: ({ pending, running }) => pending + running === 0
        })
        const countLogs = Effect.map(
          allKeys,
          (rows) => rows.filter(({ key }) => Buffer.from(key).includes("of round")).length
        )
        assert.isAbove(yield* countLogs, 0)
        yield* pass(2 * WINDOW)
        logs.push(yield* countLogs)
      }
      assert.isAtMost(logs.at(-1)!, logs[0]!)
    })
  )

  timed(
    "accept with maxScheduledTime waits without committing while all jobs are rate limited",
    100_000,
    Effect.gen(function*() {
      const Rated = Jobs.make("early", { data: Data, rateLimitPerConcurrencyKey: { limit: 1, window: "1 hour" } })
      yield* add(Rated, range(300), "k")
      assert.strictEqual((yield* acceptNow(Rated))!.id, 0)
      const fiber = yield* Effect.forkChild(Rated.accept({ maxScheduledTime: 1e12 }))
      const version = Effect.andThen(
        pass(1),
        transact(Effect.flatMap(CurrentAttempt, (tx) => tx.readVersion))
      )
      // The first scan holds the key.
      for (let i = 0; i < 10; i++) yield* version
      const before = yield* version
      for (let i = 0; i < 10; i++) yield* version
      assert.strictEqual(yield* version, before)
      yield* Fiber.interrupt(fiber)
    })
  )

  live(
    "Jobs.make throws on an invalid rate limit",
    Effect.sync(() => {
      const wrong: ReadonlyArray<any> = [
        { limit: 0, window: 1 },
        { limit: 1.5, window: 1 },
        { limit: 1, window: 0 },
        { limit: 1, window: Infinity },
        { limit: 1 },
        5,
        null
      ]
      for (const option of ["rateLimit", "rateLimitPerConcurrencyKey"]) {
        for (const rate of wrong) {
          assert.throws(() => Jobs.make("wrong", { data: Data, [option]: rate }), TypeError, `: ${option} must be`)
        }
      }
    })
  )
})
