/**
 * Runs the executions of one workflow, as the handler of a job worker.
 *
 * Owner: the scope in which the workflow was registered.
 *
 * 1. A run ends its own job, in the transaction that suspends or finishes the execution. A run that ends in any other way
 *    is abandoned, and its job runs again. The job has no limit on attempts.
 * 2. The workflow's function has its own fiber. The run interrupts that fiber, and then decides what the exit means before
 *    Effect runs any compensation. An interrupt first reaches the children, which the run takes from the history.
 * 3. A run that waits for a child or a short sleep adds a slot to the worker (rule W6). Beyond `MAX_WAITING_RUNS`, a parent
 *    suspends instead. A sleep then keeps its slot, but ends without help.
 * 4. A shutdown abandons a run as soon as none of its activities is in progress, and at the latest after the grace period.
 * 5. If a compensation suspends, the run skips the remaining ones. The replay runs them in their order.
 */
import * as Arr from "effect/Array"
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Scheduler from "effect/Scheduler"
import * as Schema from "effect/Schema"
import * as Scope from "effect/Scope"
import * as Workflow from "effect/workflow/Workflow"
import { WorkflowInstance } from "effect/workflow/WorkflowEngine"
import { Halt } from "../jobs/definition/errors.ts"
import * as Jobs from "../jobs/definition/model.ts"
import { acquireTypeRuntime } from "../jobs/maintenance/typeRuntime.ts"
import { release } from "../jobs/operations/operations.ts"
import { getFencingToken, type Job, trackLocalCompletion } from "../jobs/storage/job.ts"
import { COMPLETED } from "../jobs/worker/completer.ts"
import { declineJob } from "../jobs/worker/declinedJobs.ts"
import { startWorker } from "../jobs/worker/layer.ts"
import { cappedBackoff } from "../runtime/backgroundLoop.ts"
import { allReads } from "../runtime/eager.ts"
import { wrapFinalizers } from "../runtime/scopeFinalizers.ts"
import { suspendUserEffect } from "../telemetry/defects.ts"
import { CurrentTenant, type TenantRuntime } from "../tenant/service.ts"
import type { Attempt } from "../transaction/attempt.ts"
import { transact } from "../transaction/retryLoop.ts"
import { allowLateNotification } from "../transaction/watch.ts"
import { releaseInstance } from "./activities.ts"
import { interruptChildren } from "./children.ts"
import { expiryOptions } from "./cleaner.ts"
import * as Executions from "./executions.ts"
import { recordMetric } from "./metrics.ts"
import { CurrentRun, Run, type RunOwner } from "./run.ts"
import { type FreshRun, FreshRuns, predictEnd } from "./starts.ts"
import * as Values from "./values.ts"

/** Maximum number of runs per worker that wait without a slot. Each has a fiber and a lease. */
const MAX_WAITING_RUNS = 5_000

/** The replay after `interruptUnsafe` registers the compensations. It ends after this many milliseconds without progress. */
const UNSAFE_REPLAY_MILLIS = 1_000

/**
 * Number of operations that the replay of an interrupted execution runs without yielding. A branch that yields between two
 * steps can be ended by a suspending sibling, before it has registered all its compensations.
 */
const INTERRUPTED_REPLAY_OPS = 4_000_000

export interface Settings {
  readonly concurrency: number
  readonly retentionMillis: number
  readonly leaseTimeoutMillis: number
  readonly shutdownGraceMillis: number
}

/** The workflow's function, with all its services except the instance. */
type Execute<E> = (payload: object, executionId: string) => Effect.Effect<unknown, E, WorkflowInstance>

type Outcome = Workflow.Result<unknown, unknown>

const awaitStall = (run: Run, lookups = run.lookups): Effect.Effect<void> =>
  Effect.flatMap(Effect.sleep(UNSAFE_REPLAY_MILLIS), () => run.lookups === lookups ? Effect.void : awaitStall(run))

/** Runs the workflow's function, and applies an abandonment or an interrupt to its exit (invariant 2). */
const runBody = Effect.fnUntraced(function*<E>(run: Run, body: Effect.Effect<unknown, E, WorkflowInstance>) {
  const { instance } = run
  const fiber = run.body = yield* Effect.forkChild(
    run.interrupt === "none" ? body : Effect.provideService(body, Scheduler.MaxOpsBeforeYield, INTERRUPTED_REPLAY_OPS)
  )
  if (run.isAbandoned) run.abandon()
  if (run.interrupt === "unsafe") yield* run.fork(Effect.andThen(awaitStall(run), Fiber.interrupt(fiber)))
  const exit = yield* Fiber.await(fiber)
  const isStopped = Exit.isFailure(exit) && Context.get(instance.workflow.annotations, Workflow.SuspendOnFailure)
  const isInterrupted = run.interrupt === "unsafe" || (run.interrupt === "safe" && (instance.suspended || isStopped))
  run.isExitFinal = isInterrupted || !(instance.suspended || isStopped)
  if (!isInterrupted && !run.isAbandoned) return yield* exit
  instance.suspended = false
  if (!run.isAbandoned) yield* interruptChildren(run)
  instance.interrupted = !run.isAbandoned
  return yield* Effect.interrupt
})

/** Runs the workflow's function and, unless the run is suspended, its finalizers. */
const runToOutcome = Effect.fnUntraced(function*<E>(run: Run, body: Effect.Effect<unknown, E, WorkflowInstance>) {
  const { instance } = run
  if (run.isAbandoned) return yield* Effect.interrupt
  let isCompensationSuspended = false
  const skipRemaining = (exit: Exit.Exit<void>) => {
    if (!instance.suspended || instance.abandoned || !Exit.hasInterrupts(exit)) return Effect.void
    isCompensationSuspended = true
    return releaseInstance(instance)
  }
  // Invariant 5. A scope runs its next finalizer however the previous one has ended.
  const guard = Effect.sync(() => wrapFinalizers(instance.scope, Effect.onExit(skipRemaining)))
  const root = run.root = yield* Workflow.intoResult(Effect.ensuring(runBody(run, body), guard)).pipe(
    Effect.provideService(WorkflowInstance, instance),
    Effect.forkChild({ startImmediately: true })
  )
  const abandon = Effect.andThen(Effect.sync(() => run.abandon()), Fiber.await(root))
  const exit = yield* Effect.onInterrupt(Fiber.await(root), () => abandon).pipe(
    Effect.ensuring(
      Effect.suspend(() => instance.scope.state._tag === "Closed" ? Effect.void : releaseInstance(instance))
    )
  )
  if (run.isAbandoned) return yield* Effect.interrupt
  const isSuspended = isCompensationSuspended ||
    (Exit.isFailure(exit) && instance.suspended && Cause.hasInterruptsOnly(exit.cause))
  if (isSuspended) return new Workflow.Suspended({ failed: instance.failed })
  return Exit.isSuccess(exit) ? exit.value as Outcome : new Workflow.Complete({ exit })
})

/** Commits the end of a run (invariant 1). */
const commitOutcome = Effect.fnUntraced(function*(
  run: Run,
  token: Uint8Array,
  outcome: Outcome,
  fresh: FreshRun | undefined
) {
  const { address, instance } = run
  const encode = (exit: Values.AnyExit) =>
    Values.orDefectExit(Values.encodeExit({ address, name: "the result" }, instance.workflow, exit))
  if (outcome._tag === "Complete") {
    const result = yield* encode(outcome.exit)
    const capturesDefects = Context.get(instance.workflow.annotations, Workflow.CaptureDefects)
    const state = yield* run.commit(
      (tx) => {
        predictEnd(tx, address, fresh)
        return allReads([Executions.readToEndRun(tx, address), Executions.readParents(tx, address)])
      },
      (tx, [state, page]) =>
        Effect.map(Executions.finish(tx, address, state, page, result, capturesDefects), (finished) => {
          trackLocalCompletion(tx, token)
          if (fresh?.ended !== undefined && page.parents.length === 0) allowLateNotification(tx)
          return finished
        })
    )
    if (fresh !== undefined) fresh.finished = { state, result }
    return
  }
  const suspension = {
    waits: run.waits,
    isStopped: outcome.failed === true,
    cause: outcome.cause && (yield* encode(Exit.failCause(outcome.cause))),
    isExitFinal: run.isExitFinal
  }
  yield* commitSuspension(run, token, suspension)
})

/** Suspends an execution, in several transactions if it has many waits (`executions.ts`, invariant 6). */
const commitSuspension = Effect.fnUntraced(function*(run: Run, token: Uint8Array, suspension: Executions.Suspension) {
  const { address } = run
  const readState = (tx: Attempt) => Executions.readToEndRun(tx, address)
  const first = yield* run.commit(
    readState,
    (tx, state) =>
      Effect.map(Executions.suspend(tx, address, state, suspension), (wakeAt) => {
        if (wakeAt === undefined) trackLocalCompletion(tx, token)
        return wakeAt
      })
  )
  if (first === undefined) return
  const times = yield* Effect.forEach(
    Arr.chunksOf(suspension.waits, Executions.PAGE_ROWS).slice(1),
    (page) => run.commit((tx) => Executions.readEarliestWakeTime(tx, address, page), (_, time) => Effect.succeed(time))
  )
  yield* run.commit(
    readState,
    (tx) => (trackLocalCompletion(tx, token), Executions.scheduleWake(tx, address, Math.min(first, ...times)))
  )
})

/** Wakes the parents of a finished execution, one page per transaction (`executions.ts`, invariant 5). */
const wakeAllParents = (run: Run, from?: Uint8Array): Effect.Effect<void> =>
  Effect.flatMap(
    run.commit(
      (tx) => Executions.readParents(tx, run.address, from),
      (tx, page) => Effect.as(Executions.wakeParents(tx, page), page.next)
    ),
    (next) => next === undefined ? Effect.void : wakeAllParents(run, next)
  )

const runExecution = Effect.fnUntraced(function*<E>(
  run: Run,
  token: Uint8Array,
  execute: Execute<E>,
  fresh: FreshRun | undefined
) {
  const { address, instance: { workflow } } = run
  // The worker then finishes the job.
  if (!(yield* run.load(fresh))) return yield* wakeAllParents(run)
  if (run.hasHistory) yield* recordMetric(undefined, address.workflow, "replays")
  const subject = { address, name: "the payload" }
  const payload = yield* Effect.result(Values.decodeValue(subject, workflow.payloadSchema, run.get(["payload"])?.value))
  // Another version of the application may be able to decode the payload and run the compensations, so the job is retried.
  const isGivenUp = run.interrupt === "unsafe" || (run.interrupt === "safe" && !run.hasSteps)
  if (payload._tag === "Failure" && !isGivenUp) return yield* Effect.fail(payload.failure)
  if (payload._tag === "Failure") yield* interruptChildren(run)
  const outcome = payload._tag === "Failure"
    ? new Workflow.Complete({ exit: Exit.interrupt() })
    : yield* runToOutcome(run, suspendUserEffect(() => execute(payload.success as object, address.id)))
  yield* commitOutcome(run, token, outcome, fresh)
  return COMPLETED
})

const handleJob = Effect.fnUntraced(function*<E>(
  owner: RunOwner,
  model: Jobs.JobTypeModel,
  execute: Execute<E>,
  stopping: Effect.Effect<void>,
  job: Job<unknown>,
  fresh: FreshRun | undefined
) {
  const token = getFencingToken(job)!
  const run = new Run(owner, String(job.id), token, yield* Scope.Scope, yield* Clock.Clock)
  const stopListening = run.listen()
  yield* Effect.addFinalizer(() => Effect.sync(() => (run.isEnded = true, stopListening())))
  const stop = Effect.gen(function*() {
    run.isStopping = true
    yield* run.activities.idle
    // A run whose function has ended is about to commit its result.
    if (run.root?.pollUnsafe() === undefined) run.abandon()
  })
  yield* run.fork(Effect.andThen(stopping, stop))
  const exit = yield* Effect.exit(Effect.provideService(runExecution(run, token, execute, fresh), CurrentRun, run))
  // Only an undecodable payload fails a run that was not abandoned.
  const isDeclined = !run.isAbandoned && Exit.hasFails(exit) &&
    declineJob(model, job.id, yield* Clock.currentTimeMillis)
  if (Exit.isSuccess(exit) || !run.isAbandoned && !isDeclined) return yield* exit
  // Another process continues these two at once. Any other job that is still leased is retried with a backoff.
  if (run.isStopping || isDeclined) yield* Effect.ignore(transact(owner.tenant, release(model, job)))
  return yield* new Halt({ type: job.type, id: job.id })
}, Effect.scoped)

/** Runs the executions of a workflow until the scope closes. */
export const startRunner = Effect.fnUntraced(function*<E>(
  tenant: TenantRuntime,
  settings: Settings,
  workflow: Workflow.Any,
  execute: Execute<E>
) {
  const { concurrency, leaseTimeoutMillis, retentionMillis, shutdownGraceMillis } = settings
  const model: Jobs.JobTypeModel = {
    ...Jobs.make(Executions.jobTypeOf(workflow._tag), {
      data: Schema.Null,
      leaseTimeout: leaseTimeoutMillis,
      retry: cappedBackoff("1 second", "30 seconds")
    }),
    ...expiryOptions(workflow._tag, retentionMillis),
    mask: Values.maskOfWorkflow(workflow)
  }
  let waitingRuns = 0
  const freshRuns = new FreshRuns(workflow._tag, model)
  const owner: RunOwner = {
    tenant,
    workflow,
    addSlot: () => {
      if (waitingRuns >= MAX_WAITING_RUNS) return false
      waitingRuns++
      freshRuns.worker?.onSlotFreed()
      return true
    },
    removeSlot: () => void waitingRuns--
  }
  freshRuns.worker = yield* startWorker<unknown, never>(
    yield* Effect.provideService(acquireTypeRuntime(model), CurrentTenant, tenant),
    model,
    { model, concurrency, graceMillis: shutdownGraceMillis },
    {
      jobs: () => concurrency + waitingRuns,
      isBatched: false,
      startsEagerly: true,
      waitingJobs: () => waitingRuns,
      preloader: freshRuns
    },
    (stopping) => (job) => handleJob(owner, model, execute, stopping, job, freshRuns.get(job))
  )
  return freshRuns
})
