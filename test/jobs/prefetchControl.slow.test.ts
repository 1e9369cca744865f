/** Tests when a worker starts and stops prefetching. */
import { assert, describe } from "@effect/vitest"
import { Clock, Deferred, Effect, Layer, Schedule } from "effect"
import { Tenant } from "effect-dgen"
import { genericModel } from "../../src/internal/jobs/definition/model.ts"
import { runs as countClaims } from "../../src/internal/jobs/operations/list.ts"
import { until } from "../support/until.ts"
import { addJobs, customers, makeWork, memoryTest, NO_KEY, Runs, StoreCounts } from "./queues.ts"

const { transact } = Tenant

const Work = makeWork()

/** Starts a worker whose commits take 10 ms. `countAhead` counts the claims that have not led to a start. */
const startOnSlowStore = Effect.fnUntraced(function*(concurrency: number, millisOf: (customer: string) => number) {
  const [runs, store] = [new Runs(millisOf), new StoreCounts()]
  store.beforeCommit = () => Effect.sleep(10)
  yield* store.of(runs.startWorker(Work, concurrency))
  const countAhead = Effect.map(transact(countClaims(genericModel("work"))), (claims) => claims - runs.starts.length)
  return { runs, store, countAhead }
})

const drained = until(transact(Work.counts), ({ pending, running }) => pending + running === 0)

describe("the start and the end of prefetching", () => {
  for (const [name, quickShare] of [["slow", 0], ["slow and quick", 0.3]] as const) {
    memoryTest(`${name} jobs are not claimed ahead and released, which would cost their keys a round`, function*() {
      let n = 0
      const millisOf = () => ++n * 0.618 % 1 < quickShare ? 0 : 100 + n * 37 % 100
      yield* addJobs(Work, customers(100), 2)
      const { countAhead } = yield* startOnSlowStore(10, millisOf)
      yield* drained
      assert.strictEqual(yield* countAhead, 0)
    })
  }

  for (const maxAttempts of [1, 2, 3]) {
    memoryTest(`no job is claimed for the last of ${maxAttempts} attempts before a handler is free`, function*() {
      const work = makeWork({ maxAttempts, retry: Schedule.spaced(1) })
      const store = new StoreCounts()
      // A crash would leave dead the jobs that are running for the last time.
      const countAtRisk = Effect.map(
        transact(work.list({ state: "running" })),
        ({ items }) => items.filter(({ attempts }) => attempts === maxAttempts).length
      )
      let mostAtRisk = 0
      store.beforeCommit = () => Effect.sleep(10)
      yield* addJobs(work, [NO_KEY, "acme"], 30)
      const worker = work.layerWorker(
        Effect.fnUntraced(function*({ attempt }) {
          mostAtRisk = Math.max(mostAtRisk, yield* Effect.provideContext(countAtRisk, context))
          if (attempt < maxAttempts) return yield* Effect.fail("again")
        }),
        { concurrency: 2 }
      )
      const context = yield* Effect.context<Tenant.Tenant>()
      yield* store.of(Layer.build(Layer.fresh(Layer.provide(worker, Tenant.layer(["queues"])))))
      yield* until(transact(work.counts), ({ finished }) => finished === 60)
      assert.strictEqual(mostAtRisk, 2)
    })
  }

  memoryTest("jobs on their last attempt start together, without waiting for their batch to fill", function*() {
    const work = makeWork({ maxAttempts: 1 })
    const started = yield* Deferred.make<number>()
    yield* addJobs(work, NO_KEY, 3)
    const handler = (jobs: ReadonlyArray<unknown>) => Effect.asVoid(Deferred.succeed(started, jobs.length))
    yield* Layer.build(work.layerBatchWorker(handler, { maxJobs: 10, maxWait: "1 minute" }))
    assert.strictEqual(yield* Effect.timeout(Deferred.await(started), "1 second"), 3)
  })

  memoryTest("a worker stops prefetching when its backlog has ended", function*() {
    yield* addJobs(Work, "quick", 100)
    const { countAhead } = yield* startOnSlowStore(1, (customer) => customer === "quick" ? 0 : 100)
    yield* Effect.all([drained, addJobs(Work, "slow", 5), drained])
    assert.strictEqual(yield* countAhead, 0)
  })

  memoryTest("one slow commit does not make slow handlers count as quick", function*() {
    let n = 0
    yield* addJobs(Work, "slow", 60)
    const { countAhead, store } = yield* startOnSlowStore(20, () => 100 + n++)
    yield* Effect.sleep(90)
    store.beforeCommit = () => Effect.sleep(500)
    yield* Effect.sleep(100)
    store.beforeCommit = () => Effect.sleep(10)
    yield* drained
    assert.strictEqual(yield* countAhead, 0)
  })

  for (const end of ["pause has ended", "limit is cleared"]) {
    memoryTest(`a worker prefetches again after a key's ${end}`, function*() {
      const { store } = yield* startOnSlowStore(1, () => 0)
      const pausedUntil = (yield* Clock.currentTimeMillis) + 1_000
      const changes = end === "pause has ended" ? [{ pausedUntil }] : [{ maxRunning: 1 }, { maxRunning: null }]
      for (const change of changes) yield* transact(Work.setLimits({ concurrencyKey: "other", ...change }))
      yield* Effect.all([Effect.sleep("1 minute"), addJobs(Work, "quick", 100), drained])
      assert.isBelow(store.commits, 50)
    })
  }

  memoryTest("a key keeps its limit when that of another key is cleared", function*() {
    const { runs } = yield* startOnSlowStore(5, () => 10_000)
    for (const [concurrencyKey, maxRunning] of [["kept", 1], ["other", 1], ["other", null]] as const) {
      yield* transact(Work.setLimits({ concurrencyKey, maxRunning }))
    }
    yield* Effect.all([Effect.sleep("1 minute"), addJobs(Work, "kept", 5), Effect.sleep("1 second")])
    assert.strictEqual(runs.running("kept"), 1)
  })
})
