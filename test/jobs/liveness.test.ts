/** Tests situations that must not stall a worker or a caller that waits for a job. */
import { assert, describe } from "@effect/vitest"
import { Effect, Option, Schedule, Schema } from "effect"
import { Jobs, MemoryBackend, Tenant } from "effect-dgen"
import type { BatchWorkerOptions } from "../../src/internal/jobs/worker/layer.ts"
import { acceptNow, harness, openLayer, pass } from "./support.ts"

const { transact } = Tenant
const { timed } = harness(MemoryBackend.layer)

const Work = Jobs.make("work", { data: Schema.Int, leaseTimeout: "10 seconds", maxAttempts: 2 })

const passSeconds = (count: number) => Effect.repeat(pass("500 millis"), { times: 2 * count - 1 })

const add = (...ids: ReadonlyArray<number>) =>
  Effect.andThen(transact(Effect.forEach(ids, (id) => Work.add(id, id))), passSeconds(1))

const remove = (id: number) => Effect.andThen(transact(Work.remove(id)), passSeconds(1))

/** Starts a batch worker with `maxJobs: 3`. Returns the batches that it has started and an effect that stops it. */
const startBatchWorker = (work: Effect.Effect<void>, options: BatchWorkerOptions) =>
  Effect.gen(function*() {
    const started: Array<ReadonlyArray<number>> = []
    const close = yield* openLayer(Work.layerBatchWorker((jobs) => {
      started.push(jobs.map(({ data }) => data))
      return work
    }, { maxJobs: 3, shutdownGrace: 0, ...options }))
    return { begun: started, close }
  })

describe("batch workers", () => {
  timed(
    "a batch worker continues after a batch that lost its jobs and was slow to end",
    0,
    Effect.gen(function*() {
      const { begun: started } = yield* startBatchWorker(Effect.uninterruptible(Effect.sleep("5 seconds")), {})
      yield* Effect.all([add(1), remove(1), add(2), passSeconds(12)])
      assert.deepStrictEqual(started, [[1], [2]])
    })
  )

  timed(
    "a batch worker replaces a job that left a forming batch, and runs no extra batch",
    0,
    Effect.gen(function*() {
      const { begun: started } = yield* startBatchWorker(Effect.never, { maxWait: "5 seconds" })
      yield* Effect.all([add(1, 2), remove(1), add(3, 4), passSeconds(8)])
      assert.deepStrictEqual(started, [[2, 3, 4]])
    })
  )

  timed(
    "a stopping batch worker does not wait for a batch to fill",
    0,
    Effect.gen(function*() {
      const { begun: started, close } = yield* startBatchWorker(Effect.void, {
        maxWait: "1 minute",
        shutdownGrace: "10 seconds"
      })
      yield* Effect.all([add(1), Effect.forkChild(close), passSeconds(12)])
      assert.deepStrictEqual(started, [[1]])
    })
  )
})

timed(
  "a long-running suspected poison job does not block the other jobs of its process indefinitely",
  0,
  Effect.gen(function*() {
    yield* Effect.all([add(1), acceptNow(Work)])
    const started: Array<number> = []
    const run = ({ data }: Jobs.Job<number>) => Effect.andThen(Effect.sync(() => started.push(data)), Effect.never)
    yield* openLayer(Work.layerWorker(run, { concurrency: 2, shutdownGrace: 0 }))
    yield* Effect.repeat(passSeconds(1), { until: () => started.length > 0 })
    yield* add(2)
    assert.deepStrictEqual(started, [1])
    yield* passSeconds(45)
    assert.deepStrictEqual(started, [1, 2])
  })
)

timed(
  "a wait for the finished state ends even if an earlier wait for any change saw the job become dead",
  0,
  Effect.gen(function*() {
    const Once = Jobs.make("once", { data: Schema.Int, maxAttempts: 1 })
    yield* transact(Once.add(1, 1))
    const subscription = yield* Once.subscribe(1)
    yield* transact(Once.fail((yield* acceptNow(Once))!, "broken"))
    yield* passSeconds(1)
    for (const state of [undefined, "finished"] as const) {
      const change = yield* Jobs.wait(subscription, { state, timeout: 0 })
      assert.strictEqual(Option.getOrUndefined(change)?.state, "dead")
    }
  })
)

timed(
  "removeAll with an invalid filter removes nothing",
  0,
  Effect.gen(function*() {
    yield* add(1, 2)
    const filters = [
      { status: "dead" },
      { where: () => Promise.resolve(false) },
      { where: () => Effect.succeed(false) }
    ]
    for (const options of filters) {
      const error = yield* Effect.flip(Work.removeAll(options as never))
      assert.deepInclude({ ...error }, { _tag: "InvalidOption", option: Object.keys(options)[0]! })
    }
    assert.strictEqual((yield* transact(Work.counts)).pending, 2)
  })
)

timed(
  "a retry schedule that never answers stalls neither failed jobs nor those whose lease has expired",
  0,
  Effect.gen(function*() {
    const retry = Schedule.tap(Schedule.forever, () => Effect.never)
    const Stuck = Jobs.make("stuck", { data: Schema.Int, leaseTimeout: "10 seconds", retry })
    yield* transact(Stuck.addAll(Array.from({ length: 20 }, (_, id) => ({ id, data: id }))))
    yield* Effect.replicateEffect(acceptNow(Stuck), 10)
    yield* openLayer(
      Stuck.layerWorker(({ attempt }) => attempt === 1 ? Effect.fail("busy") : Effect.void, { concurrency: 10 })
    )
    yield* passSeconds(40)
    const { items } = yield* transact(Stuck.list())
    assert.deepStrictEqual(items.map(({ attempts, state }) => `${state} ${attempts}`), Array(20).fill("finished 2"))
  })
)

describe("a retry schedule that refuses an expired lease", () => {
  const onlyBusy = Schedule.while(Schedule.forever, ({ input }) => input === "busy")
  const define = (retry: Schedule.Schedule<unknown, unknown>, maxAttempts = Infinity) =>
    Jobs.make(`at most ${maxAttempts}`, { data: Schema.Int, leaseTimeout: "1 second", maxAttempts, retry })
  const crash = (Type: Jobs.JobType<number>, times: number) =>
    Effect.replicateEffect(Effect.andThen(acceptNow(Type), passSeconds(3)), times)
  const fail = (Type: Jobs.JobType<number>) =>
    Effect.flatMap(acceptNow(Type), (job) => transact(Type.fail(job!, "busy")))
  const schedules = {
    "knows only other errors": onlyBusy,
    "has no step left": Schedule.recurs(0),
    "throws": Schedule.while(Schedule.forever, ({ input }) => (input as any).response.status === 503)
  }

  for (const [how, retry] of Object.entries(schedules)) {
    timed(
      `one that ${how} ends a job at the fifth expiry, unless maxAttempts does so earlier`,
      0,
      Effect.gen(function*() {
        for (const maxAttempts of [1, 3, Infinity]) {
          const Picky = define(retry, maxAttempts)
          yield* Effect.andThen(transact(Picky.add(1, 1)), crash(Picky, 5))
          const [job] = (yield* transact(Picky.list())).items
          assert.deepInclude(job, { state: "dead", attempts: Math.min(5, maxAttempts) })
          assert.strictEqual(job!.error.includes("retry schedule"), maxAttempts === Infinity)
        }
      })
    )
  }

  timed(
    "after one crash, all 20 jobs run again at the same time",
    0,
    Effect.gen(function*() {
      const Picky = define(onlyBusy)
      for (let id = 0; id < 20; id++) yield* Effect.andThen(transact(Picky.add(id, id)), acceptNow(Picky))
      yield* openLayer(Picky.layerWorker(() => Effect.sleep("2 seconds"), { concurrency: 20 }))
      yield* passSeconds(5)
      assert.deepInclude(yield* transact(Picky.counts), { finished: 20, dead: 0 })
    })
  )

  timed(
    "only expiries in a row count, and the schedule keeps the time of the first failure",
    0,
    Effect.gen(function*() {
      const Picky = define(Schedule.upTo(onlyBusy, { duration: "20 seconds" }))
      yield* Effect.andThen(transact(Picky.add(1, 1)), fail(Picky))
      assert.strictEqual(yield* Effect.andThen(crash(Picky, 4), fail(Picky)), "pending")
      assert.strictEqual(yield* Effect.andThen(crash(Picky, 4), fail(Picky)), "dead")
    })
  )
})
