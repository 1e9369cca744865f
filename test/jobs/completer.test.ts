/** Tests how a worker completes jobs: many at once, on a failing store, and with a result that cannot be written. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Latch, Layer, Logger, Schema, type Scope } from "effect"
import { type Backend, BackendError, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { commitWith, setting } from "../support/commits.ts"
import { memoryWithCommitHook } from "../support/driver.ts"
import { itVirtual } from "../support/itVirtual.ts"
import { until } from "../support/until.ts"
import { openLayer, pass as step } from "./support.ts"

const { transact } = Tenant
const message = "injected failure"

/** Returns a memory backend that fails each commit that writes `text`, as long as `fault.reason` is set. */
const failingOnText = (text: string, fault: { reason: BackendError.Reason | undefined }) => {
  const writesText = commitWith(setting(text))
  return memoryWithCommitHook((request, commit) =>
    fault.reason !== undefined && writesText(request)
      ? Effect.fail(new BackendError.BackendError({ reason: fault.reason }))
      : commit
  )
}

/** Runs a test and returns the number of lines that it logged. */
const run = (
  backend: typeof MemoryBackend.layer,
  test: Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>
) => {
  let warnings = 0
  const counting = Logger.make(() => void warnings++)
  return test.pipe(
    Effect.scoped,
    Effect.provide(Tenant.layer(["completer"]).pipe(Layer.provideMerge(backend))),
    Effect.provide(Logger.layer([counting])),
    Effect.map(() => warnings)
  )
}

const add = <A>(type: Jobs.JobType<A>, ids: ReadonlyArray<number>, data: A) =>
  transact(Effect.forEach(ids, (id) => type.add(id, data), { discard: true }))

/**
 * Returns a worker that runs `count` jobs concurrently and blocks them until `end` runs. `runs` counts the runs of each
 * job.
 */
const gatedWorker = (
  type: Jobs.JobType<string>,
  count: number,
  result: (id: unknown) => Jobs.FinalData<string> | void
) => {
  const runs = Array.from({ length: count }, () => 0)
  const all = Latch.makeUnsafe(false)
  const end = Latch.makeUnsafe(false)
  let started = 0
  const worker = type.layerWorker((job) =>
    Effect.suspend(() => {
      runs[job.id as number]!++
      if (++started === count) all.openUnsafe()
      return Effect.as(end.await, result(job.id))
    }), { concurrency: count })
  return { all: all.await, end: end.open, runs, worker }
}

const range = (begin: number, end: number) => Array.from({ length: end - begin }, (_, i) => begin + i)

/** Advances the clock in steps of 100 ms and lets all fibers run after each step. */
const pass = (seconds: number) => Effect.repeat(step("100 millis"), { times: 10 * seconds - 1 })

describe("job completion", () => {
  itVirtual("jobs that end together each run once, even if their data exceeds the transaction size limit", () => {
    const COUNT = 200
    const Work = Jobs.make("work", { data: Schema.String, leaseTimeout: "3 seconds" })
    const { all, end, runs, worker } = gatedWorker(Work, COUNT, () => undefined)
    return Effect.map(
      run(
        MemoryBackend.layer,
        Effect.gen(function*() {
          for (let id = 0; id < COUNT; id += 50) yield* add(Work, range(id, id + 50), "x".repeat(55_000))
          yield* openLayer(worker)
          yield* all
          yield* end
          yield* until(transact(Work.counts), ({ finished }) => finished === COUNT)
        })
      ),
      (warnings) => {
        assert.deepStrictEqual(runs, range(0, COUNT).map(() => 1))
        assert.strictEqual(warnings, 0)
      }
    )
  })

  it.effect("a job whose handler has ended keeps its lease while the store rejects its result", () => {
    const Work = Jobs.make("work", { data: Schema.String, leaseTimeout: "10 seconds" })
    const fault = { reason: undefined as BackendError.Reason | undefined }
    const { all, end, runs, worker } = gatedWorker(Work, 1, () => Jobs.finalData("result"))
    return run(
      failingOnText("result", fault),
      Effect.gen(function*() {
        yield* add(Work, [0], "data")
        yield* openLayer(worker)
        yield* all
        fault.reason = new BackendError.Unavailable({ message })
        yield* end
        yield* pass(40)
        const { items: [before] } = yield* transact(Work.list())
        assert.deepStrictEqual([before!.state, before!.attempts], ["running", 1])
        fault.reason = undefined
        yield* pass(1)
        const { items: [after] } = yield* transact(Work.list())
        assert.deepStrictEqual([after!.state, after!.attempts, runs], ["finished", 1, [1]])
      })
    )
  })

  it.effect("a handler whose finish was pre-committed and then failed is still aborted when its job is removed", () => {
    const Work = Jobs.make("work", { data: Schema.String, leaseTimeout: "30 seconds" })
    const error = new BackendError.BackendError({ reason: new BackendError.DiskFull({ message }) })
    const isFinish = commitWith(setting("result"))
    const dropping = memoryWithCommitHook((request, commit, accepted) =>
      isFinish(request) ?
        Effect.andThen(Effect.sync(accepted), Effect.fail(error))
        : commit
    )
    return run(
      dropping,
      Effect.gen(function*() {
        const signals: Array<AbortSignal> = []
        yield* add(Work, [0], "data")
        yield* openLayer(Work.layerWorker((job, { signal }) => {
          signals.push(signal)
          return Effect.andThen(Effect.ignore(transact(Work.finish(job, "result"))), Effect.never)
        }, { shutdownGrace: 0 }))
        yield* pass(1)
        yield* transact(Work.remove(0))
        yield* pass(1)
        assert.deepStrictEqual(signals.map(({ aborted }) => aborted), [true])
      })
    )
  })

  it.effect("a job whose result the store refuses is dead with the reason, is not repeated, and does not block other jobs", () => {
    const COUNT = 40
    const Work = Jobs.make("work", { data: Schema.String, leaseTimeout: "30 seconds" })
    const fault = { reason: new BackendError.TransactionTooLarge({ message }) }
    const { all, end, runs, worker } = gatedWorker(Work, COUNT, (id) => Jobs.finalData(id === 17 ? "poison" : "result"))
    return run(
      failingOnText("poison", fault),
      Effect.gen(function*() {
        yield* add(Work, range(0, COUNT), "data")
        yield* openLayer(worker)
        yield* all
        yield* end
        yield* pass(5)
        const early = yield* transact(Work.counts)
        assert.deepStrictEqual([early.finished, early.dead], [COUNT - 1, 1])
        const { items: [dead] } = yield* transact(Work.list({ state: "dead" }))
        assert.deepStrictEqual([dead!.id, yield* transact(Work.getData(17))], [17, "data"])
        assert.match(dead!.error, /its result cannot be stored: .*injected failure/)
        // New jobs are not blocked either.
        yield* add(Work, [COUNT], "data")
        runs.push(0)
        yield* pass(1)
        assert.strictEqual((yield* transact(Work.counts)).finished, COUNT)
        yield* pass(60)
        assert.deepStrictEqual(runs, range(0, COUNT + 1).map(() => 1))
      })
    )
  })
})
