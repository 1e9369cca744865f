/** Tests situations that must not stall a worker or a caller that waits for a job. */
import { assert, describe } from "@effect/vitest"
import { Effect, Option, Schedule, Schema } from "effect"
import { Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { acceptNow, harness, openLayer, pass } from "./support.ts"

const { transact } = Tenant
const { timed } = harness(MemoryBackend.layer)

const Work = Jobs.make("work", { data: Schema.Int, leaseTimeout: "10 seconds", maxAttempts: 2 })

const passSeconds = (count: number) => Effect.repeat(pass("500 millis"), { times: 2 * count - 1 })

const add = (...ids: ReadonlyArray<number>) =>
  Effect.andThen(transact(Effect.forEach(ids, (id) => Work.add(id, id))), passSeconds(1))

const remove = (id: number) => Effect.andThen(transact(Work.remove(id)), passSeconds(1))

/** Starts a batch worker with `maxJobs: 3`. Returns the batches that it has started and an effect that stops it. */
const startBatchWorker = (work: Effect.Effect<void>, options: Jobs.BatchWorkerOptions) =>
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
    const filters = [{ status: "dead" }, { where: () => Promise.resolve(false) }, {
      where: () => Effect.succeed(false)
    }]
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

timed(
  "a job that is dead after an expired lease says whether its retry schedule has refused another attempt",
  0,
  Effect.gen(function*() {
    const retry = Schedule.while(Schedule.forever, ({ input }) => input === "busy")
    for (const maxAttempts of [1, 5]) {
      const Picky = Jobs.make(maxAttempts, { data: Schema.Int, leaseTimeout: "1 second", maxAttempts, retry })
      yield* Effect.all([transact(Picky.add(1, 1)), acceptNow(Picky), passSeconds(3)])
      const { items } = yield* transact(Picky.list({ state: "dead" }))
      assert.strictEqual(items[0]!.error.includes("retry schedule"), maxAttempts === 5)
    }
  })
)
