/** The round trips of workflow executions, counted over all connections. The clocks stand still, so no timer adds any. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Option } from "effect"
import { DgenWorkflow, PostgresBackend, Tenant } from "effect-dgen"
import { DurableDeferred } from "effect/workflow"
import { countWork } from "../../support/countWork.ts"
import { withoutListenerChecks, withoutTimersFrom } from "../../support/fallbackTimers.ts"
import { freezeTime } from "../../support/frozenTime.ts"
import { byTier } from "../../support/tier.ts"
import { until, untilTrue } from "../../support/until.ts"
import { define, Gate, openGate, step } from "../../workflows/support.ts"
import { countingProxy } from "./countingProxy.ts"
import { trackListeners } from "./listening.ts"
import { freshSchema, server } from "./support.ts"

const Flow = define("Flow")
const Parent = define("Parent")

const engineBehind = (proxy: { readonly url: string }) =>
  Layer.fresh(
    DgenWorkflow.layer().pipe(
      Layer.provide(Tenant.layer(["wire"])),
      Layer.provide(PostgresBackend.layer({ url: proxy.url, schema: freshSchema() }))
    )
  )

/** Execution 0 waits for the gate after its steps. A remote caller has its own layers, as another process would. */
const startWorker = Effect.fnUntraced(function*(steps: number, caller: "local" | "remote" = "local") {
  yield* freezeTime
  const proxy = yield* countingProxy(server)
  const worker = Flow.toLayer(Effect.fnUntraced(function*({ n }) {
    for (let index = 0; index < steps; index++) yield* step([], `step ${index}`)
    return n === 0 ? yield* DurableDeferred.await(Gate) : "done"
  }))
  const engine = engineBehind(proxy)
  const local = yield* Layer.build(Layer.provideMerge(worker, engine))
  const context = caller === "local" ? local : yield* Layer.build(engine)
  return Effect.fnUntraced(function*<E, R>(effect: Effect.Effect<unknown, E, R>) {
    const before = proxy.roundTrips()
    yield* Effect.provideContext(effect, context)
    return proxy.roundTrips() - before
  })
})

describe("round trips of workflows on PostgreSQL", () => {
  it.effect("an execution with three steps takes five round trips in the process that runs it", () =>
    Effect.gen(function*() {
      // The proxy also counts the queries that open the listening connection, and those that check it periodically.
      yield* Effect.andThen(withoutTimersFrom(10), withoutListenerChecks)
      const areListening = yield* trackListeners
      const count = yield* startWorker(3)
      const execute = (n: number) => Effect.andThen(untilTrue(areListening), count(Flow.execute({ n: n + 1 })))
      const counts = yield* Effect.forEach(Array(30).keys(), execute)
      assert.deepStrictEqual(counts.slice(-5), [5, 5, 5, 5, 5])
    }))

  it.effect("an execution with three steps takes a bounded number of the library's function calls", () =>
    Effect.gen(function*() {
      yield* Effect.andThen(withoutTimersFrom(10), withoutListenerChecks)
      const count = yield* startWorker(3)
      const executeTwenty = (first: number) =>
        Effect.forEach(Array(20).keys(), (n) => count(Flow.execute({ n: first + n })))
      // The first executions read the rows that later ones predict.
      yield* executeTwenty(1)
      assert.isBelow((yield* countWork(executeTwenty(21))) / 20, 13_400)
    }))

  it.effect("three concurrent children share their flushes", () =>
    Effect.gen(function*() {
      yield* Effect.andThen(withoutTimersFrom(10), withoutListenerChecks)
      yield* freezeTime
      const proxy = yield* countingProxy(server)
      const workers = Layer.merge(
        Flow.toLayer(() => Effect.andThen(Effect.all([step([], "pack"), step([], "label")]), step([], "ship"))),
        Parent.toLayer(({ n }) =>
          Effect.forEach([0, 1, 2], (index) => Flow.execute({ n: 3 * n + index }), { concurrency: 3 }).pipe(
            Effect.as("done")
          )
        )
      )
      const context = yield* Layer.build(Layer.provideMerge(workers, engineBehind(proxy)))
      const counts = yield* Effect.forEach(Array(11).keys(), (n) => {
        const before = proxy.flushes()
        return Effect.map(Effect.provideContext(Parent.execute({ n }), context), () => proxy.flushes() - before)
      })
      // A conflict between the children's results adds to some of the counts.
      assert.isAtMost(Math.min(...counts), 8)
    }))

  it.effect("an execution with three steps takes 13 round trips if its caller is in another process", () =>
    Effect.gen(function*() {
      yield* withoutTimersFrom(5)
      const count = yield* startWorker(3, "remote")
      const counts = yield* Effect.forEach(Array(20).keys(), (n) => count(Flow.execute({ n: n + 1 })))
      // Seven commits, and the reads of the caller, the claim and the run. Background work adds to some of the counts.
      assert.isAtMost(Math.min(...counts), 13)
    }))

  it.effect("resuming after a long history takes a few round trips", () =>
    Effect.gen(function*() {
      yield* withoutTimersFrom(100)
      const count = yield* startWorker(byTier({ quick: 200, full: 1_000 }))
      yield* count(
        Effect.flatMap(Flow.execute({ n: 0 }, { discard: true }), (id) => until(Flow.poll(id), Option.isSome))
      )
      // The count includes the wake-up, the claim, the finish and the caller's reads.
      assert.isBelow(yield* count(Effect.andThen(openGate(Flow, 0), Flow.execute({ n: 0 }))), 40)
    }))
})
