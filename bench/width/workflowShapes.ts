/** Workflows that each stress another part of the engine, so that a gain for one shape cannot hide a loss for another. */
import { Effect, Exit, Layer, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import { EventEmitter, once } from "node:events"

const makeWorkflow = <Name extends string>(name: Name) =>
  Workflow.make(name, { payload: { id: Schema.String }, success: Schema.Int, idempotencyKey: ({ id }) => id })

const Three = makeWorkflow("Three")
const Fifty = makeWorkflow("Fifty")
const Parallel = makeWorkflow("Parallel")
const Signalled = makeWorkflow("Signalled")
const Sleeping = makeWorkflow("Sleeping")
const Parent = makeWorkflow("Parent")
const Saga = makeWorkflow("Saga")

const Approval = DurableDeferred.make("approval", { success: Schema.Int })

/** Emits the id of an execution when that asks for its signal. */
const questions = new EventEmitter().setMaxListeners(0)

const one = Effect.succeed(1)
const step = (name: string) => Activity.make({ name, success: Schema.Int, execute: one })

const sumOf = <E, R>(length: number, part: (name: string) => Effect.Effect<number, E, R>, concurrency = 1) =>
  Effect.map(
    Effect.forEach(Array.from({ length }, (_, index) => `part ${index}`), part, { concurrency }),
    (parts) => parts.reduce((total, value) => total + value)
  )

const compensable = (name: string) =>
  DgenWorkflow.compensable({
    name,
    success: Schema.Int,
    send: () => one,
    find: () => Effect.succeedNone,
    compensate: () => Effect.void
  })

export const ShapeWorkers = Layer.mergeAll(
  Three.toLayer(() => sumOf(3, step)),
  Fifty.toLayer(() => sumOf(50, step)),
  Parallel.toLayer(() => sumOf(20, step, 20)),
  Signalled.toLayer(({ id }) =>
    Effect.andThen(
      Activity.make({ name: "ask", execute: Effect.sync(() => void questions.emit(id)) }),
      DurableDeferred.await(Approval)
    )
  ),
  Sleeping.toLayer(() => sumOf(3, (name) => Effect.as(DurableClock.sleep({ name, duration: "1 milli" }), 1))),
  Parent.toLayer(({ id }) => sumOf(3, (name) => Three.execute({ id: `${id} ${name}` }), 3)),
  Saga.toLayer(() => Effect.orDie(sumOf(3, compensable)))
)

interface Payload {
  readonly id: string
}

const executeOf = <Name extends string>(workflow: ReturnType<typeof makeWorkflow<Name>>) => (payload: Payload) =>
  workflow.execute(payload)

const executeAndSignal = Effect.fnUntraced(function*(payload: Payload) {
  const question = once(questions, payload.id)
  const signal = Effect.andThen(
    Effect.promise(() => question),
    Tenant.transact(DgenWorkflow.completeTx(Approval, { workflow: Signalled, key: payload.id, exit: Exit.succeed(1) }))
  )
  const [result] = yield* Effect.all([Signalled.execute(payload), signal], { concurrency: 2 })
  return result
})

/** `execute` finds the execution that the transaction has started, and waits for its result. */
const startInTransaction = (payload: Payload) =>
  Effect.andThen(Tenant.transact(DgenWorkflow.startTx(Three, payload)), Three.execute(payload))

/** `steps` is the number of results that a shape must store. `result` is what it must return. */
export const SHAPES = [
  { title: "three steps", steps: 3, result: 3, execute: executeOf(Three) },
  { title: "50 steps", steps: 50, result: 50, execute: executeOf(Fifty) },
  { title: "20 activities in parallel", steps: 20, result: 20, execute: executeOf(Parallel) },
  { title: "a step and a signal", steps: 2, result: 1, execute: executeAndSignal },
  { title: "three sleeps of 1 ms", steps: 3, result: 3, execute: executeOf(Sleeping) },
  { title: "three children of three steps", steps: 15, result: 9, execute: executeOf(Parent) },
  { title: "three compensable steps", steps: 3, result: 3, execute: executeOf(Saga) },
  { title: "three steps after startTx", steps: 3, result: 3, execute: startInTransaction }
] as const
