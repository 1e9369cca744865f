/** Tests handlers that end early at a shutdown. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { EventEmitter, once } from "node:events"
import { jobsSuite } from "../suite.ts"
import { openLayer, pass } from "../support.ts"
import { activity, batchWorker, durableAction, type MakeExecutor, runFor, shutDown, worker } from "./executors.ts"

const { transact } = Tenant

type Handler = (stopSignal: AbortSignal) => Effect.Effect<void, unknown>

const aborted = (signal: AbortSignal) => Effect.promise(() => once(signal, "abort"))

const stops: Record<string, Handler> = {
  "fails with the reason": (signal) => Effect.flatMap(aborted(signal), () => Effect.fail(signal.reason)),
  "throws the reason": (signal) => Effect.map(aborted(signal), () => signal.throwIfAborted()),
  "rejects with the AbortError of Node.js": (signal) =>
    Effect.asVoid(Effect.tryPromise(() => once(new EventEmitter(), "never", { signal }))),
  "takes the reason for a permanent failure": (signal) =>
    Effect.flatMap(aborted(signal), () => new Jobs.PermanentFailure({ cause: signal.reason })),
  "interrupts itself": (signal) => Effect.andThen(aborted(signal), Effect.interrupt),
  "outlasts the grace period": () => Effect.never
}

/** Runs work with one attempt through a shutdown, and then in another process, where it succeeds. */
const deploy = Effect.fnUntraced(function*(makeExecutor: MakeExecutor, first: Handler) {
  let runs = 0
  const handler = (signal: AbortSignal | undefined) => runs++ === 0 ? first(signal!) : Effect.void
  const executor = makeExecutor("work", { maxAttempts: 1, handler })
  const stop = yield* executor.start
  yield* Effect.all([executor.add, pass(1), shutDown(stop)])
  const { state } = yield* runFor({ ...executor, add: Effect.void }, 1_000)
  return [state, runs]
})

jobsSuite("stops", ({ timed }) => {
  const expectDeploy = (title: string, executor: MakeExecutor, handler: Handler, expected: [string, number]) =>
    timed(title, 0, Effect.map(deploy(executor, handler), (outcome) => assert.deepStrictEqual(outcome, expected)))

  for (const [kind, executor] of Object.entries({ worker, batchWorker, durableAction })) {
    for (const [how, handler] of Object.entries(stops)) {
      expectDeploy(`${kind}: a handler that ${how} at a shutdown uses no attempt`, executor, handler, ["finished", 2])
    }
    const fails: Handler = (signal) => Effect.andThen(aborted(signal), Effect.fail(new Error("declined")))
    expectDeploy(`${kind}: another failure at a shutdown uses an attempt`, executor, fails, ["dead", 1])
    const returns: Handler = (signal) => Effect.asVoid(aborted(signal))
    expectDeploy(`${kind}: a handler that returns at a shutdown has finished`, executor, returns, ["finished", 1])
  }

  const request: Handler = () =>
    Effect.asVoid(Effect.tryPromise((signal) => once(new EventEmitter(), "never", { signal })))
  expectDeploy("an activity whose request a shutdown aborts uses no attempt", activity, request, ["finished", 2])

  timed(
    "a handler that saves its progress and then throws continues from there in the next process",
    0,
    Effect.gen(function*() {
      const Import = Jobs.make("import", { data: Schema.Int, maxAttempts: 1 })
      const rows: Array<number> = []
      const layer = Import.layerWorker(Effect.fnUntraced(function*({ data }, { stopSignal, update }) {
        for (let row = data; row < 4; row++) {
          yield* Effect.delay(Effect.sync(() => rows.push(row)), "1 second")
          yield* update(row + 1)
          stopSignal.throwIfAborted()
        }
      }))
      const stop = yield* openLayer(layer)
      yield* Effect.all([transact(Import.add(1, 0)), pass(1_500), shutDown(stop)])
      assert.deepStrictEqual(rows, [0, 1])
      yield* Effect.all([openLayer(layer), pass("3 seconds")])
      assert.deepStrictEqual([yield* transact(Import.getState(1)), rows], ["finished", [0, 1, 2, 3]])
    })
  )
})
