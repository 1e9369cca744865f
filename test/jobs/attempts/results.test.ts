/** Tests that only final data is stored, that a lost result is no success, and that no result repeats its handler. */
import { assert } from "@effect/vitest"
import { Effect, Exit, type Layer, Logger, Result, Schedule, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { jobsSuite } from "../suite.ts"
import { openLayer, pass } from "../support.ts"
import { activity, batchWorker, durableAction, runFor, worker } from "./executors.ts"

const { transact } = Tenant
const retry = Schedule.spaced("1 second")

type Worker = Layer.Layer<never, unknown, Tenant.Tenant>

const cyclic: Record<string, unknown> = {}
cyclic.id = cyclic

const results: Record<string, unknown> = {
  "does not match the schema": { messageId: 7 },
  "is null": null,
  "is too large": { id: "x".repeat(4_000_001) },
  "is cyclic": cyclic,
  "throws when it is read": {
    get id() {
      throw new Error("unreadable")
    }
  }
}

jobsSuite("results", ({ timed }) => {
  for (const [kind, executor] of Object.entries({ worker, batchWorker, durableAction, activity })) {
    timed(
      `${kind}: a result that cannot be stored is logged and ends the work after one run`,
      0,
      Effect.forEach(
        Object.entries(results),
        Effect.fnUntraced(function*([problem, result], i) {
          let runs = 0
          const lines: Array<string> = []
          const logger = Logger.make(({ logLevel, message }) => logLevel === "Error" && lines.push(String(message)))
          const handler = () => Effect.sync(() => (runs++, result))
          const status = yield* Effect.provide(
            runFor(executor(`work${i}`, { retry, handler }), 5_000),
            Logger.layer([logger])
          )
          assert.deepStrictEqual([status.state, runs, lines.length], ["dead", 1, 1], problem)
          assert.match(status.error, /its result cannot be stored|the result of the activity "work"/, problem)
        }),
        { discard: true }
      )
    )
  }

  const Order = Schema.Struct({ id: Schema.String })
  const input = { id: "order-17" }
  const response = { id: "email_49a3", object: "email" }
  /** The ways in which a program whose types are not checked can return a value. */
  const workers: Record<string, (Work: Jobs.JobType<typeof Order.Type>, value: Effect.Effect<any>) => Worker> = {
    "a handler": (Work, value) => Work.layerWorker(() => value),
    "a batch handler's Result": (Work, value) =>
      Work.layerBatchWorker(() => Effect.map(value, (value) => [Result.succeed(value)])),
    "a batch handler's array": (Work, value) => Work.layerBatchWorker(() => Effect.map(value, (value) => [value])),
    "a batch handler": (Work, value) => Work.layerBatchWorker(() => value)
  }
  const bareValues: Record<string, readonly [value: unknown, state: Jobs.JobState]> = {
    "valid data": [response, "dead"],
    "valid data that is too large": [{ id: "x".repeat(4_000_001) }, "dead"],
    "invalid data": [{ messageId: 7 }, "finished"],
    "null": [null, "finished"]
  }

  for (const [kind, makeWorker] of Object.entries(workers)) {
    timed(
      `a bare value in ${kind} is never stored, and makes the job dead if it is valid data`,
      0,
      Effect.forEach(
        Object.entries(bareValues),
        Effect.fnUntraced(function*([name, [value, state]]) {
          const Work = Jobs.make(name, { data: Order, retry })
          let runs = 0
          const lines: Array<string> = []
          const logger = Logger.make(({ logLevel, message }) => logLevel === "Error" && lines.push(String(message)))
          const layer = makeWorker(Work, Effect.sync(() => (runs++, value)))
          yield* Effect.provide(openLayer(layer), Logger.layer([logger]))
          yield* Effect.andThen(transact(Work.add(1, input)), pass("5 seconds"))
          const { items: [job] } = yield* transact(Work.list())
          assert.deepStrictEqual(
            [job!.state, yield* transact(Work.getData(1)), runs, lines.length],
            [state, input, 1, 1],
            name
          )
          assert.include(job!.error, "Jobs.finalData(data)", name)
        }),
        { discard: true }
      )
    )
  }

  timed(
    "final data in the wrong place makes the job dead",
    0,
    Effect.gen(function*() {
      const Work = Jobs.make("work", { data: Order, retry })
      const final = Jobs.finalData(response)
      const returning = (value: unknown) => () => Effect.succeed<any>(value)
      const layers = [
        ...[Result.succeed(final), Exit.succeed(final), [final]].map((value) => Work.layerWorker(returning(value))),
        ...[final, [final], [Result.succeed(final), Result.void]].map((value) =>
          Work.layerBatchWorker(returning(value))
        )
      ]
      for (const [id, layer] of layers.entries()) {
        const stop = yield* openLayer(layer)
        yield* Effect.all([transact(Work.add(id, input)), pass("5 seconds"), stop])
        assert.deepInclude(yield* Work.awaitEnd(id), { state: "dead", data: input }, String(id))
      }
    })
  )

  timed(
    "a job that resubmits itself does not run again with its old data if its final data is rejected",
    0,
    Effect.gen(function*() {
      const Polls = Jobs.make("polls", { data: Schema.Int, retry })
      const runs: Array<readonly [unknown, number]> = []
      yield* openLayer(Polls.layerWorker(Effect.fnUntraced(function*(job) {
        runs.push([job.id, job.data])
        if (job.data === 2) return
        yield* Effect.sleep("1 second")
        if (job.id === "self") yield* transact(Polls.resubmitJob(job))
        else yield* transact(Polls.resubmit(job.id, { data: 2 }))
        return Jobs.finalData(1.5)
      })))
      yield* Effect.all([transact(Polls.add("self", 1)), transact(Polls.add("new data", 1)), pass("5 seconds")])
      assert.deepStrictEqual(runs, [["self", 1], ["new data", 1], ["new data", 2]])
      assert.deepInclude(yield* Polls.awaitEnd("self"), { state: "dead", data: 1 })
    })
  )

  timed(
    "a resubmit that follows a cancel runs, although the cancelled run's final data is rejected",
    0,
    Effect.gen(function*() {
      const Work = Jobs.make("work", { data: Schema.Int, retry })
      const results = [1.5, 2]
      const handler = () => Effect.as(Effect.sleep("1 second"), [Result.succeed(Jobs.finalData(results.shift()!))])
      yield* openLayer(Work.layerBatchWorker(() => Effect.uninterruptible(handler()), { maxWait: 0 }))
      yield* Effect.all([transact(Work.add(1, 0)), pass(500), transact(Work.cancel(1)), transact(Work.resubmit(1))])
      yield* pass("5 seconds")
      assert.deepStrictEqual(yield* transact(Effect.all([Work.getState(1), Work.getData(1)])), ["finished", 2])
    })
  )

  timed(
    "the dependents of a job whose final data is rejected do not run",
    0,
    Effect.gen(function*() {
      const Pages = Jobs.make("pages", { data: Schema.Int, retry })
      const Books = Jobs.make("books", { data: Schema.Null })
      yield* transact(Effect.all([Pages.add(1, 0), Books.add(1, null, { dependsOn: { job: Pages, id: 1 } })]))
      yield* openLayer(Pages.layerWorker(() => Effect.succeed(Jobs.finalData(12.48))))
      yield* pass("5 seconds")
      assert.deepStrictEqual(yield* transact(Effect.all([Pages.getState(1), Books.getState(1)])), ["dead", "dead"])
    })
  )

  timed(
    "a result that only looks like an effect, or is an exit that the schema declares, is stored",
    0,
    Effect.gen(function*() {
      const assertStored = Effect.fnUntraced(function*<A>(name: string, data: Schema.Codec<A, any>, first: A, last: A) {
        const Work = Jobs.make(name, { data })
        yield* Effect.andThen(
          transact(Work.add(1, first)),
          openLayer(Work.layerWorker(() => Effect.succeed(Jobs.finalData(last))))
        )
        assert.deepInclude(yield* Work.awaitEnd(1), { data: last })
      })
      yield* assertStored("record", Schema.Record(Schema.String, Schema.String), {}, { "~effect/Effect": "a header" })
      const Outcome = Schema.suspend(() => Schema.Exit(Schema.Int, Schema.Never, Schema.Defect()))
      yield* assertStored("exit", Outcome, Exit.succeed(1), Exit.succeed(2))
    })
  )

  timed(
    "a handler that returns a promise, or a batch handler that returns no Results, runs once",
    0,
    Effect.gen(function*() {
      const Work = Jobs.make("work", { data: Schema.Null, retry })
      let runs = 0
      const request = async (): Promise<any> => ({ accepted: ++runs })
      const send = () => request() as unknown as Effect.Effect<never>
      const surplusFailure = [Result.succeed(undefined), Result.fail("of which job?")]
      const layers = [
        [Work.layerWorker(send), "dead"],
        [Work.layerBatchWorker(send), "dead"],
        [Work.layerWorker(() => Effect.sync<any>(request)), "dead"],
        [Work.layerWorker(() => Effect.sync<any>(() => (runs++, Effect.log("never runs")))), "dead"],
        [Work.layerBatchWorker((jobs) => Effect.sync<any>(() => jobs.map(request))), "dead"],
        [Work.layerBatchWorker(() => Effect.promise(request)), "finished"],
        [Work.layerBatchWorker(() => Effect.as(Effect.promise(request), surplusFailure)), "dead"]
      ] as const
      for (const [id, [layer, state]] of layers.entries()) {
        const stop = yield* openLayer(layer)
        yield* transact(Work.add(id, null))
        yield* Effect.andThen(pass("5 seconds"), stop)
        assert.deepStrictEqual([yield* transact(Work.getState(id)), runs], [state, id + 1])
      }
      assert.strictEqual((yield* runFor(durableAction("server", { retry, handler: send }), 5_000)).state, "dead")
      assert.strictEqual(runs, layers.length + 1)
    })
  )
})
