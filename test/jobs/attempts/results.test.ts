/** Tests that a result which cannot be stored is reported, and never repeats its handler. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Logger, Result, Schedule, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { jobsSuite } from "../suite.ts"
import { openLayer, pass } from "../support.ts"
import { activity, batchWorker, durableAction, runFor, worker } from "./executors.ts"

const { transact } = Tenant
const retry = Schedule.spaced("1 second")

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
          // A server or a workflow cannot go on without the value.
          const state = executor === worker || executor === batchWorker ? "finished" : "dead"
          assert.deepStrictEqual([status.state, runs, lines.length], [state, 1, 1], problem)
          assert.match(status.error, /its result cannot be stored|the result of the activity "work"/, problem)
        }),
        { discard: true }
      )
    )
  }

  timed(
    "a result that only looks like an effect, or is an exit that the schema declares, is stored",
    0,
    Effect.gen(function*() {
      const assertStored = Effect.fnUntraced(function*<A>(name: string, data: Schema.Codec<A, any>, first: A, last: A) {
        const Work = Jobs.make(name, { data })
        yield* Effect.andThen(transact(Work.add(1, first)), openLayer(Work.layerWorker(() => Effect.succeed(last))))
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
      const surplusFailure = [Result.succeed(null), Result.fail("of which job?")]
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
