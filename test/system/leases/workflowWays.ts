/** The ways to start or continue workflow executions that have a long activity. */
import { Array, Effect, Exit, Layer, Option, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant, type Transaction } from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, DurableQueue, Workflow } from "effect/workflow"
import { inOtherProcess } from "../../jobs/support.ts"
import { type Body, define, Gate, openGate, step } from "../../workflows/support.ts"
import { shortenLeases } from "./jobWays.ts"
import { firstTimes, forAll, NUMBERS, openPromises, type Piece, settle, type Way } from "./ways.ts"

const { transact } = Tenant

const Flow = define("Flow")
const Parent = define("Parent")

const execute = (n: number) => Flow.execute({ n })
const startOnly = (n: number) => Flow.execute({ n }, { discard: true })
const startAll = forAll(startOnly)
const startParent = Parent.execute({ n: 0 }, { discard: true })

/** After so many executions, starts are eager and use speculative reads. */
const warmUp = Effect.forEach(Array.range(-12, -1), execute)

const longStep = (piece: Piece, n: number) => step([], `piece ${n}`, piece(n))

/** Each execution runs `before` and then its piece. */
const withFlow = (start: Way["start"], before: (n: number) => Body = () => Effect.succeed(""), flow = Flow): Way => ({
  workers: (piece) => flow.toLayer(({ n }) => Effect.andThen(before(n), longStep(piece, n))),
  start
})

/** One execution of `Parent` runs `body`. */
const withParent = (
  body: (piece: Piece) => Effect.Effect<unknown, string, Effect.Services<Body>>,
  start?: Way["start"]
): Way => ({
  workers: (piece) =>
    Layer.merge(withFlow(Effect.void).workers(piece), Parent.toLayer(() => Effect.as(body(piece), ""))),
  start: start ?? Effect.andThen(warmUp, startParent)
})

const awaitGate = () => DurableDeferred.await(Gate)

/** Starts the executions, and runs `then` once they wait or have failed. */
const startAndThen = (then: Way["start"]) => Effect.all([startAll, settle, then])

const forAllIds = <A, E, R>(use: (id: string) => Effect.Effect<A, E, R>) =>
  forAll((n) => Effect.flatMap(Flow.executionId({ n }), use))

const inOneTransaction = <A, E>(use: (id: string) => Effect.Effect<A, E, Transaction.Transaction>) =>
  Effect.flatMap(forAllIds(Effect.succeed), (ids) => transact(Effect.forEach(ids, use)))

/** Fails in the first run of each execution, outside any activity. */
const failingOnce = () => {
  const isFirst = firstTimes()
  return (n: number): Body => Effect.suspend(() => isFirst(n) ? Effect.fail("refused") : Effect.succeed(""))
}

const Queue = DurableQueue.make({ name: "work", payload: { n: Schema.Int }, idempotencyKey: ({ n }) => `${n}` })

export const WORKFLOW_WAYS: Record<string, () => Way> = {
  "the first executions of a process": () => withFlow(startAll),
  "executions that start eagerly": () => withFlow(Effect.andThen(warmUp, Effect.forkScoped(forAll(execute)))),
  "executions that nobody awaits": () => withFlow(Effect.andThen(warmUp, startAll)),
  "executions that a process without a worker starts": () =>
    withFlow(inOtherProcess(Effect.provide(startAll, Layer.fresh(DgenWorkflow.layer())))),
  "executions of several startTx in one transaction": () =>
    withFlow(transact(forAll((n) => DgenWorkflow.startTx(Flow, { n })))),
  "executions of the promise API": () =>
    withFlow(Effect.flatMap(
      Effect.andThen(warmUp, openPromises),
      (dgen) => forAll((n) => Effect.promise(() => dgen.workflow(Flow).execute({ n })))
    )),
  "delayed executions": () => withFlow(transact(forAll((n) => DgenWorkflow.startTx(Flow, { n }, { delay: 500 })))),
  "executions that wait for a limit": () =>
    withFlow(Effect.andThen(transact(DgenWorkflow.setLimits(Flow, { maxRunning: 1 })), startAll)),
  "executions after a short sleep": () =>
    withFlow(startAll, () => Effect.as(DurableClock.sleep({ name: "nap", duration: 200 }), "")),
  "executions that a timer wakes": () =>
    withFlow(startAll, () => Effect.as(DurableClock.sleep({ name: "nap", duration: 5_000, inMemoryThreshold: 1 }), "")),
  "executions that a signal wakes": () => withFlow(startAndThen(forAll((n) => openGate(Flow, n))), awaitGate),
  "executions that signals in one transaction wake": () =>
    withFlow(
      startAndThen(transact(
        forAll((n) => DgenWorkflow.completeTx(Gate, { workflow: Flow, key: `${n}`, exit: Exit.succeed("open") }))
      )),
      awaitGate
    ),
  "executions that a signal reaches during their activity": () =>
    withFlow(startAndThen(forAll((n) => openGate(Flow, n)))),
  "executions after a transactional activity": () =>
    withFlow(startAll, () => Effect.as(DgenWorkflow.activityTx({ name: "write", execute: Effect.void }), "")),
  "stopped executions that are resumed": () =>
    withFlow(
      startAndThen(inOneTransaction((id) => Admin.workflows.resume("Flow", id))),
      failingOnce(),
      Flow.annotate(Workflow.SuspendOnFailure, true)
    ),
  "failed executions that an operator retries": () =>
    withFlow(startAndThen(inOneTransaction((id) => Admin.workflows.retry("Flow", id))), failingOnce()),
  "failed executions of retryAll": () => withFlow(startAndThen(Admin.workflows.retryAll("Flow")), failingOnce()),
  "executions that are removed and started again in one transaction": () =>
    withFlow(
      startAndThen(transact(
        forAll((n) => Effect.andThen(DgenWorkflow.removeTx(Flow, `${n}`), DgenWorkflow.startTx(Flow, { n })))
      )),
      failingOnce()
    ),

  "concurrent activities": () => withParent((piece) => forAll((n) => longStep(piece, n))),
  "retried activities": () => {
    const fail = failingOnce()
    return withParent((piece) =>
      forAll((n) =>
        Activity.retry(step([], `piece ${n}`, Effect.andThen(fail(n) as Effect.Effect<string, string>, piece(n))), {
          times: 1
        })
      )
    )
  },
  "children that start one after the other": () => withParent(() => Effect.forEach(NUMBERS, execute)),
  "children that start together": () => withParent(() => forAll(execute)),
  "children that nobody awaits": () => withParent(() => startAll),
  "children that an activity starts": () => withParent(() => step([], "start", forAll(execute))),
  "children that start together after a signal": () =>
    withParent(
      () => Effect.andThen(awaitGate(), forAll(execute)),
      Effect.all([warmUp, startParent, settle, openGate(Parent, 0)])
    ),
  "children that a finalizer starts": () =>
    withParent(() => Workflow.addFinalizer(() => Effect.ignore(forAll(execute)))),
  "compensations after an interrupt": () =>
    withParent(
      (piece) =>
        Effect.andThen(
          forAll((n) =>
            Effect.orDie(DgenWorkflow.compensable({
              name: `charge ${n}`,
              send: () => Effect.void,
              find: () => Effect.succeed(Option.none()),
              compensate: () => piece(n)
            }))
          ),
          awaitGate()
        ),
      Effect.flatMap(startParent, (id) => Effect.andThen(settle, Parent.interrupt(id)))
    ),
  "elements of a durable queue": () => ({
    workers: (piece) =>
      Layer.merge(
        DurableQueue.worker(Queue, ({ n }) => piece(n), { concurrency: 3 }),
        Parent.toLayer(() => Effect.as(forAll((n) => DurableQueue.process(Queue, { n })), ""))
      ),
    start: Effect.all([shortenLeases("DurableQueue/work"), settle, startParent])
  })
}
