/** The parts of `bench/workflows/main.ts` that measure suspended executions. This process is the worker. */
import { Effect, Layer, Option, Schedule, Schema } from "effect"
import { Admin, Backend, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import { backendOf } from "../support/library.ts"
import { formatNumber } from "../support/markdown.ts"
import { uniqueName } from "../support/stores.ts"

/** Lines of a table: what was measured, and the result. */
type Lines = ReadonlyArray<ReadonlyArray<string>>

const IDLE_MILLIS = 10_000

/** Time in which the drivers drop their recent commits, which do not depend on the number of executions. */
const SETTLE_MILLIS = 12_000

const WARM_UP_EXECUTIONS = 2_000

const Waiting = Workflow.make("Waiting", { payload: { n: Schema.Int }, idempotencyKey: ({ n }) => String(n) })
const Gate = DurableDeferred.make("gate")

const engineOn = (store: string, onBegin = () => {}) => {
  const counted = Effect.map(
    Backend.Backend,
    (backend) => ({ ...backend, begin: Effect.suspend(() => (onBegin(), backend.begin)) })
  )
  return DgenWorkflow.layer().pipe(
    Layer.provideMerge(Tenant.layer([uniqueName()])),
    Layer.provide(Layer.provide(Layer.effect(Backend.Backend, counted), backendOf(store)))
  )
}

const poll = <A, E, R>(read: Effect.Effect<A, E, R>, until: (value: A) => boolean) =>
  Effect.repeat(read, { until, schedule: Schedule.spaced("100 millis") })

const heapBytes = Effect.map(Effect.sleep(SETTLE_MILLIS), () => (globalThis.gc!(), process.memoryUsage().heapUsed))

/** Half of the executions wait for a deferred, and half sleep. */
export const measureSuspended = (store: string, count: number): Promise<Lines> => {
  let runs = 0
  const worker = Waiting.toLayer(({ n }) => {
    runs++
    return n % 2 === 0 ? DurableDeferred.await(Gate) : DurableClock.sleep({ name: "sleep", duration: "30 days" })
  })
  const suspend = Effect.fnUntraced(function*(from: number, to: number) {
    const numbers = Array.from({ length: to - from }, (_, index) => from + index)
    yield* Effect.forEach(numbers, (n) => Waiting.execute({ n }, { discard: true }), { concurrency: 64, discard: true })
    const running = Tenant.transact(Admin.workflows.list({ workflow: Waiting._tag, status: "running", limit: 1 }))
    yield* poll(Effect.sync(() => runs), (started) => started >= to)
    yield* poll(running, ({ items }) => items.length === 0)
  })
  return Effect.gen(function*() {
    yield* suspend(0, WARM_UP_EXECUTIONS)
    const before = yield* heapBytes
    yield* suspend(WARM_UP_EXECUTIONS, WARM_UP_EXECUTIONS + count)
    const growth = (yield* heapBytes) - before
    // The collector's threads are still at work.
    yield* Effect.sleep("2 seconds")
    const cpu = process.cpuUsage()
    yield* Effect.sleep(IDLE_MILLIS)
    const { system, user } = process.cpuUsage(cpu)
    const executions = `${formatNumber(count)} more suspended executions`
    return [
      [`Growth of the worker's heap with ${executions}`, `${formatNumber(growth / 1e6, 1)} MB`],
      ["Share of a core that the idle worker then uses", `${formatNumber((system + user) / 10 / IDLE_MILLIS, 2)}%`]
    ]
  }).pipe(Effect.provide(Layer.provideMerge(worker, engineOn(store))), Effect.runPromise)
}

/** Measures from the completion of a deferred until the caller has the result. */
export const measureResume = (store: string, steps: number): Promise<Lines> => {
  let transactions = 0
  const worker = Waiting.toLayer(Effect.fnUntraced(function*() {
    for (let n = 0; n < steps; n++) yield* Activity.make({ name: `step ${n}`, execute: Effect.void })
    yield* DurableDeferred.await(Gate)
  }))
  return Effect.gen(function*() {
    const executionId = yield* Waiting.execute({ n: 0 }, { discard: true })
    yield* poll(Waiting.poll(executionId), Option.isSome)
    const token = DurableDeferred.tokenFromExecutionId(Gate, { workflow: Waiting, executionId })
    const [startedAt, before] = [performance.now(), transactions]
    yield* DurableDeferred.succeed(Gate, { token, value: undefined })
    yield* Waiting.execute({ n: 0 })
    const resuming = `resume an execution after ${formatNumber(steps)} steps`
    return [
      [`Time to ${resuming}`, `${formatNumber(performance.now() - startedAt)} ms`],
      [`Transactions to ${resuming}`, `${transactions - before}`]
    ]
  }).pipe(Effect.provide(Layer.provideMerge(worker, engineOn(store, () => transactions++))), Effect.runPromise)
}
