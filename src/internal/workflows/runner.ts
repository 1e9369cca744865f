/**
 * Runs the executions of one workflow, as the handler of a job worker.
 *
 * Owner: the scope in which the workflow was registered.
 *
 * 1. A run ends its own job, in the transaction that suspends, stops or finishes the execution. A run that ends in any
 *    other way is abandoned, and its job runs again. The job has no limit on attempts.
 * 2. A handler leaves its run either in the cache or dropped.
 * 3. A shutdown abandons a run as soon as none of its activities is in progress, and at the latest after the grace period.
 * 4. An execution whose history does not fit the code is released once, and retried once, so that other versions can claim
 *    it. Then it is stopped, until a registration of the workflow or a `resume`. During a deployment, the stop
 *    also ends by itself until the newest process has tried it, because that process may just have had no free slot.
 * 5. An execution that was started without a concurrency key, for example by an earlier version, gets its key before it runs.
 *    A key is never replaced, so two versions cannot keep returning an execution to the queue.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Equal from "effect/Equal"
import * as Exit from "effect/Exit"
import * as Iterable from "effect/Iterable"
import * as Schema from "effect/Schema"
import * as Workflow from "effect/workflow/Workflow"
import { sanitizeText } from "../base/diagnostics/sanitize.ts"
import * as Bytes from "../base/encoding/bytes.ts"
import { packValue } from "../base/encoding/codec.ts"
import { forkScopedClean, runForkClean } from "../base/runtime/asyncContext.ts"
import { cappedBackoff } from "../base/runtime/backgroundLoop.ts"
import { allReads } from "../base/runtime/eager.ts"
import { logError, logWarning } from "../base/telemetry/logging.ts"
import { declineJob } from "../jobs/claim/declinedJobs.ts"
import { Halt } from "../jobs/definition/errors.ts"
import * as Jobs from "../jobs/definition/model.ts"
import { acquireTypeRuntime } from "../jobs/maintenance/typeRuntime.ts"
import { release } from "../jobs/operations/operations.ts"
import { getFencingToken, type Job, trackLocalCompletion } from "../jobs/storage/job.ts"
import { COMPLETED } from "../jobs/worker/completer.ts"
import { startWorker } from "../jobs/worker/layer.ts"
import { addIdleCheck, NOW } from "../store/tenant/idleChecks.ts"
import { registryPrefix } from "../store/tenant/layout.ts"
import { readRegistered } from "../store/tenant/processHeartbeat.ts"
import { CurrentTenant, type TenantRuntime } from "../store/tenant/service.ts"
import type { Attempt } from "../store/transaction/attempt.ts"
import * as Chunks from "../store/transaction/chunks.ts"
import { transact } from "../store/transaction/retryLoop.ts"
import { allowLateNotification } from "../store/transaction/watch.ts"
import { recordOffers } from "./activities.ts"
import { readActivities, startReports } from "./activityReports.ts"
import { expiryOptions } from "./cleaner.ts"
import { advance } from "./driver.ts"
import * as Executions from "./executions.ts"
import { type Callers, logFailure } from "./failures.ts"
import { History, MAX_COMMIT_BYTES } from "./history.ts"
import { type Address, formatAddress, fromEventKey, isFinished, isGivenUp, readState, type State } from "./layout.ts"
import { Lease, persist } from "./lease.ts"
import { concurrencyKeyOf, limitsOf } from "./limits.ts"
import { recordMetric } from "./metrics.ts"
import { finishRetry } from "./retry.ts"
import { type Idle, Run, type RunOwner } from "./run.ts"
import type { RunCache } from "./runCache.ts"
import { type EagerRun, EagerStarter, predictEnd } from "./starts.ts"
import * as Values from "./values.ts"
import { type Execute, startFunction } from "./workflowFunction.ts"

/** Maximum number of waits that are stored for tools. */
const MAX_STORED_WAITS = 100

/** Time after the start of a newer process for which a deployment may be in progress, and the length of a stop until then. */
const DEPLOYMENT_MILLIS = 3_600_000
const DEPLOYMENT_STOP_MILLIS = 20_000

const GIVEN_UP = "the execution was interrupted although the code does not fit its history, so compensations may be " +
  "missing. Review its steps with `workflows get`"

export interface Settings {
  readonly concurrency: number
  readonly retentionMillis: number
  readonly leaseTimeoutMillis: number
  readonly shutdownGraceMillis: number
  readonly maxCachedRuns: number
  readonly maxLostRuns: number
}

interface WorkflowWorker<E> extends RunOwner {
  readonly model: Jobs.JobTypeModel
  readonly maxLostRuns: number
  readonly registeredAt: number
  readonly cache: RunCache
  readonly callers: Callers
  readonly execute: Execute<E>
  /** The runs that have a lease. */
  readonly active: Set<Run>
}

const encodeResult = ({ address, owner }: Run, exit: Values.AnyExit) =>
  Values.orDefectExit(Values.encodeExit({ address, name: "the result" }, owner.workflow, exit))

const hasCompensated = ({ loop }: Run): boolean =>
  [...loop.marks.noted].some((key) => key.startsWith(`["compensation"`))

/**
 * Lets `resume` repeat the activities that have died, and those that their defects have cancelled. It also repeats the
 * starts of children, because a finished parent neither keeps an unfinished child nor learns of its end.
 */
const discardDefects = ({ history, loop, patches }: Run): void => {
  patches.retireAll()
  const hasDied = (key: string) =>
    fromEventKey(key)[0] === "step" && Exit.hasDies(Values.fromStoredExit(history.entries.get(key)!.value))
  loop.rewind(hasDied)
  for (const [key, { value }] of history.entries) {
    const path = fromEventKey(key)
    if (value !== undefined && (!hasDied(key) || loop.isKnown(key))) continue
    history.stageUpdate((tx) => Effect.sync(() => Chunks.clear(tx, history.keyOf(path))))
  }
}

const commitResult = Effect.fnUntraced(
  function*<E>({ callers }: WorkflowWorker<E>, run: Run, exit: Values.AnyExit, eager?: EagerRun) {
    const { address, history, lease, owner: { workflow } } = run
    const result = yield* encodeResult(run, exit)
    // After a compensation, the recorded steps may have been undone, so only an operator's retry may run the execution again.
    const canRunAgain = !Context.get(workflow.annotations, Workflow.CaptureDefects) &&
      Exit.hasDies(Values.fromStoredExit(result)) && !hasCompensated(run)
    if (canRunAgain) discardDefects(run)
    run.stageMarks()
    // A run that is not eager can follow a lost one, and a call that is still open can be reported during the commit.
    const mayHaveReport = eager === undefined || run.hasReported || run.calls.open.size > 0
    // A continuation is a second copy of the result, and two large copies leave no room for a large step.
    if (lease.state?.onEnd !== undefined && packValue(result).length > MAX_COMMIT_BYTES) {
      yield* history.flush(lease)
    }
    const [state, isAwaited] = yield* history.commit(lease, {
      inbox: "unread",
      read: (tx) => {
        predictEnd(tx, address, eager)
        return allReads([Executions.readParents(tx, address), Executions.prefetchJob(tx, address)])
      },
      write: Effect.fnUntraced(function*(tx, [page], { state }) {
        if (mayHaveReport) Executions.writeWaits(tx, address, [])
        const isAwaited = result._tag === "Failure" && (yield* callers.isAwaited(tx, address, page.parents))
        const finished = yield* Executions.finish(tx, address, state!, page, result, canRunAgain)
        trackLocalCompletion(tx, lease.token)
        if (eager !== undefined && page.parents.length === 0) allowLateNotification(tx)
        return [finished, isAwaited] as const
      })
    })
    if (eager !== undefined) eager.finished = { state, result }
    if (run.mayLackCompensations) yield* logWarning(`${formatAddress(address)}: ${GIVEN_UP}`)
    if (state.status !== "failed" || isAwaited) return
    // A success fails if it cannot be stored.
    const failure = Exit.isFailure(exit) ? exit : Values.fromStoredExit(result, Values.decodeDefect)
    yield* logFailure(run, "the execution has failed", (failure as Exit.Failure<never, unknown>).cause)
  }
)

/** Returns `false` if the run must continue, because a signal or an interrupt has arrived. */
const commitSuspension = Effect.fnUntraced(function*<E>({ cache, tenant }: WorkflowWorker<E>, run: Run, idle: Idle) {
  const { address, history, lease, loop } = run
  const { suspended, wakeAt } = idle
  const isCached = suspended === undefined && cache.capacity > 0 && !run.owner.isStopping()
  const signals = Iterable.filter(loop.waits.values(), ({ key }) => /^\["(deferred|child)"/.test(key))
  const suspension: Executions.Suspension = {
    status: suspended?.failed ? "stopped" : "suspended",
    waits: Array.from(Iterable.take(signals, MAX_STORED_WAITS), ({ key }) => fromEventKey(key)),
    wakeAt: suspended?.failed ? Infinity : wakeAt,
    isRetry: run.calls.hasLastActivityFailed,
    cause: suspended?.cause && (yield* encodeResult(run, Exit.failCause(suspended.cause))),
    revision: lease.revision,
    cachedRun: isCached ? Bytes.toHex(lease.token) : undefined
  }
  // The end of the function has cancelled its branches, which a repaired function awaits.
  if (run.suspended !== undefined) loop.discardCancellations()
  loop.seal()
  run.stageMarks()
  const { interrupt } = lease.state!
  const isSuspended = yield* history.commit(lease, {
    inbox: "conflict",
    read: (tx) => Executions.readToEndRun(tx, address),
    write: (tx, state, { hasNews }) => {
      if (hasNews || state.interrupt !== interrupt) return Effect.succeed(false)
      trackLocalCompletion(tx, lease.token)
      return Effect.as(Executions.suspend(tx, address, state, suspension), true)
    }
  })
  // Its callers keep waiting, so none of them receives the failure.
  if (isSuspended && suspended?.failed && suspended.cause) {
    yield* logFailure(run, "the execution has failed and is stopped", suspended.cause)
  }
  if (!isSuspended || !isCached) return isSuspended
  const wakeIfSuspended = Effect.fnUntraced(function*(tx: Attempt) {
    const state = yield* readState(tx, address)
    if (state?.status === "suspended") yield* Executions.wake(tx, address, state)
  })
  const fork = runForkClean(yield* Effect.context<never>())
  const onWake = () => {
    run.onWake = undefined
    fork(persist(tenant, address, wakeIfSuspended))
  }
  run.onWake = onWake
  cache.add({ run, token: suspension.cachedRun!, epoch: lease.epoch })
  if (run.isChanged) run.onWake?.()
  return true
})

/** Records that this process cannot run an execution. Returns the registration time of the newest such process. */
const recordMismatch = Effect.fnUntraced(function*(lease: Lease, address: Address, registeredAt: number) {
  const known = lease.state!.mismatch
  if (known !== undefined && known.registeredAt >= registeredAt) return known.registeredAt
  lease.revision++
  yield* lease.commit((tx) => readState(tx, address), (tx, state) => {
    const mismatch = { since: known?.since ?? tx.timeMillis, registeredAt }
    return Effect.sync(() => Executions.writeState(tx, address, state, { mismatch }))
  })
  return registeredAt
})

/** Returns the time at which a stop for a mismatch ends. It ends only while a newer process has yet to try the execution. */
const readEndOfStop = (tx: Attempt, model: Jobs.JobTypeModel, registeredAt: number): Effect.Effect<number> =>
  Effect.map(readRegistered(tx, registryPrefix(tx.prefix)), ({ layers }) => {
    const since = Math.max(registeredAt, tx.timeMillis - DEPLOYMENT_MILLIS)
    const isDeploying = layers.some(({ record, roles }) =>
      record && record.startedMillis > since && roles.some((role) => Equal.equals(role, ["worker", model.type]))
    )
    return isDeploying ? tx.timeMillis + DEPLOYMENT_STOP_MILLIS : Infinity
  })

/** Stops an execution without compensating it. */
const commitStop = Effect.fnUntraced(function*(
  lease: Lease,
  address: Address,
  problem: State["problem"] & {},
  waits: Executions.Suspension["waits"],
  until = Infinity
) {
  const { interrupt } = lease.state!
  const cause = Values.defectExit(new Error(problem.message))
  yield* lease.commit((tx) => Executions.readToEndRun(tx, address), (tx, state) => {
    trackLocalCompletion(tx, lease.token)
    // The next run may be able to deliver a new interrupt.
    const wakeAt = state.interrupt === interrupt ? until : 0
    const { revision } = lease
    return Executions.suspend(tx, address, state, { status: "stopped", waits, wakeAt, cause, problem, revision })
  })
  yield* logError(`${problem.message}. The execution is stopped`)
})

/** Runs `page` from the start, and then from the key that it returns, until there is none. */
const forEachPage = Effect.fnUntraced(function*(page: (from?: Uint8Array) => Effect.Effect<Uint8Array | undefined>) {
  let from = yield* page()
  while (from !== undefined) from = yield* page(from)
})

/** Wakes the parents of a finished execution, one page per transaction. */
const wakeAllParents = (lease: Lease, address: Address): Effect.Effect<void> =>
  forEachPage((from) =>
    lease.commit(
      (tx) => Executions.readParents(tx, address, from),
      (tx, { next, parents }) => Effect.as(Executions.wakeParents(tx, address, parents), next)
    )
  )

/** Returns whether the execution has received a concurrency key, and must therefore be claimed again. */
const assignKey = Effect.fnUntraced(
  function*(workflow: Workflow.Any, lease: Lease, address: Address, history: History, state: State) {
    if (state.concurrencyKey !== undefined || limitsOf(workflow).concurrencyKey === undefined) return false
    const { startedAt, value } = history.get(["payload"]) ?? {}
    const payload = Values.decodeValue({ address, name: "the payload" }, workflow.payloadSchema, value)
    const warning = `${formatAddress(address)}: the execution runs without a concurrency key`
    const concurrencyKey = yield* payload.pipe(
      // The run reports a payload that does not decode.
      Effect.match({ onFailure: () => undefined, onSuccess: (decoded) => concurrencyKeyOf(workflow, decoded) }),
      Effect.catchDefect((defect) => Effect.as(logWarning(warning, defect), undefined))
    )
    if (concurrencyKey === undefined) return false
    const isStart = startedAt === undefined && history.marks.length === 0
    yield* lease.commit((tx) => Executions.readToEndRun(tx, address), (tx, current) => {
      trackLocalCompletion(tx, lease.token)
      const lane = isStart && current.interrupt === "none" ? "new" : "woken"
      return Executions.requeueWithKey(tx, address, current, { concurrencyKey }, lane)
    })
    return true
  }
)

/** Continues the cached run or starts another. Returns `undefined` if the execution has finished, or its job has ended. */
const acquireRun = Effect.fnUntraced(function*<E>(worker: WorkflowWorker<E>, lease: Lease, address: Address, eager?: EagerRun) {
  const cached = worker.cache.take(address)
  if (cached !== undefined) {
    cached.run.onWake = undefined
    if (eager === undefined && cached.epoch === lease.epoch && cached.run.owner === worker) {
      const isCurrent = yield* Effect.onError(
        cached.run.history.continueFrom(lease, cached.token),
        () => cached.run.close
      )
      if (isCurrent && lease.lostRuns === 0) return cached.run
    }
    yield* cached.run.close
  }
  let history = new History(worker.tenant, address)
  if (eager !== undefined) {
    history.remember(["payload"], eager.payload)
    history.readAt = eager.payload.at
  }
  let state = eager === undefined ? yield* history.load(lease) : eager.rows.state
  if (state?.cut !== undefined) {
    yield* finishRetry(lease, address, state)
    history = new History(worker.tenant, address)
    state = yield* history.load(lease)
  }
  if (state === undefined) {
    yield* wakeAllParents(lease, address)
    return undefined
  }
  if (lease.lostRuns >= worker.maxLostRuns) {
    const reports = yield* persist(worker.tenant, address, (tx) => readActivities(tx, address))
    const names = reports.map(([, name]) => `"${name}"`).join(" or ")
    const message = `${formatAddress(address)}: ${lease.lostRuns} runs in a row were lost without completing an ` +
      `activity. The ${names ? `activity ${sanitizeText(names, 500)}` : "next activity"} may crash its process`
    yield* commitStop(lease, address, { kind: "lostRuns", message }, reports)
    return undefined
  }
  if (eager === undefined && (yield* assignKey(worker.workflow, lease, address, history, state))) return undefined
  if (history.entries.size > 1 || history.marks.length > 0) yield* recordMetric(undefined, address.workflow, "replays")
  const run = new Run(worker, address, history, yield* Effect.context<never>())
  run.isEager = eager !== undefined
  run.isGivenUp = isGivenUp(state)
  startFunction(run, worker.execute, recordOffers(run.services.context, state))
  return run
})

/** Advances a run until it has committed its result or its suspension, or cannot go on in this process. */
const drive = Effect.fnUntraced(function*<E>(worker: WorkflowWorker<E>, run: Run, lease: Lease, eager?: EagerRun) {
  for (;;) {
    const outcome = yield* advance(run, lease)
    if (outcome._tag === "Complete") yield* commitResult(worker, run, outcome.exit, eager)
    if (outcome._tag !== "Idle") return outcome
    const isSuspended = yield* commitSuspension(worker, run, outcome)
    if (isSuspended) return outcome
  }
})

/** Returns `COMPLETED` if the run has ended its job, and `undefined` if the job worker must finish it. */
const runJob = Effect.fnUntraced(function*<E>(worker: WorkflowWorker<E>, job: Job<unknown>, lease: Lease, eager?: EagerRun) {
  const address = { workflow: worker.workflow._tag, id: String(job.id) }
  const run = yield* acquireRun(worker, lease, address, eager)
  if (run === undefined) return lease.state === undefined || isFinished(lease.state) ? undefined : COMPLETED
  worker.active.add(run)
  const leave = () => {
    worker.active.delete(run)
    return worker.cache.has(run) ? Effect.void : run.close
  }
  const outcome = yield* Effect.onExit(drive(worker, run, lease, eager), leave)
  if (outcome._tag === "Complete" || outcome._tag === "Idle") return COMPLETED
  const newestTry = outcome._tag === "Mismatch" ? yield* recordMismatch(lease, address, worker.registeredAt) : 0
  // Another process, whose code may fit the history, continues a released job at once.
  if (outcome._tag === "Shutdown" || declineJob(worker.model, job.id, run.now)) {
    yield* Effect.ignore(transact(worker.tenant, release(worker.model, job)))
    return yield* Effect.interrupt
  }
  const message = `${formatAddress(address)}: ${outcome.message}`
  // One retry gives the other versions a further chance before the execution is stopped.
  if (job.attempt < 2) return yield* Effect.die(new Error(message))
  const until = yield* persist(worker.tenant, address, (tx) => readEndOfStop(tx, worker.model, newestTry))
  yield* commitStop(lease, address, { kind: "mismatch", message }, [], until)
  return COMPLETED
})

const handleJob = <E>(worker: WorkflowWorker<E>, job: Job<unknown>, eager: EagerRun | undefined) =>
  Effect.suspend(() => {
    const current = eager?.epoch === worker.tenant.backend.timeline.epoch ? eager : undefined
    const address = { workflow: worker.workflow._tag, id: String(job.id) }
    const lease = new Lease(worker.tenant, address, getFencingToken(job)!, current?.rows)
    // A job that is still leased is retried with a backoff.
    const halt = () => Effect.fail(new Halt({ type: job.type, id: job.id }))
    return Effect.catchCauseIf(runJob(worker, job, lease, current), Cause.hasInterruptsOnly, halt)
  })

/** Wakes the executions that other code has stopped, one page per transaction. */
const retryStopped = (tenant: TenantRuntime, workflow: string): Effect.Effect<void> =>
  forEachPage((from) => persist(tenant, { workflow, id: "*" }, (tx) => Executions.retryMismatched(tx, workflow, from)))

/** Runs the executions of a workflow until the scope closes. */
export const startWorkflowWorker = Effect.fnUntraced(function*<E>(
  tenant: TenantRuntime,
  settings: Settings,
  cache: RunCache,
  callers: Callers,
  workflow: Workflow.Any,
  execute: Execute<E>
) {
  const { concurrency, leaseTimeoutMillis, maxLostRuns, retentionMillis, shutdownGraceMillis } = settings
  const model: Jobs.JobTypeModel = {
    ...Jobs.make(Executions.jobTypeOf(workflow._tag), {
      data: Schema.Null,
      leaseTimeout: limitsOf(workflow).leaseTimeoutMillis ?? leaseTimeoutMillis,
      retry: cappedBackoff("1 second", "30 seconds")
    }),
    ...expiryOptions(workflow._tag, retentionMillis),
    ...limitsOf(workflow).flow,
    isResumable: true,
    maxExpiredLeases: maxLostRuns,
    mask: Values.maskOfWorkflow(workflow)
  }
  let isStopping = false
  const eagerStarter = new EagerStarter(model)
  const active = new Set<Run>()
  const worker: WorkflowWorker<E> = {
    tenant,
    workflow,
    model,
    maxLostRuns,
    registeredAt: yield* Clock.currentTimeMillis,
    cache,
    callers,
    execute,
    active,
    reportActivity: yield* startReports(tenant, active),
    isReadOnly: false,
    isStopping: () => isStopping,
    hasSpareSlot: () => eagerStarter.jobWorker?.hasSpareSlot === true
  }
  // Finalizers run in reverse order: the runs learn of the shutdown, the worker drains, and the cache is emptied.
  yield* Effect.addFinalizer(() => cache.dropAll(worker))
  eagerStarter.jobWorker = yield* startWorker<unknown, never>(
    yield* Effect.provideService(acquireTypeRuntime(model), CurrentTenant, tenant),
    model,
    { model, concurrency, graceMillis: shutdownGraceMillis },
    { jobs: () => concurrency, isBatched: false, startsEagerly: true },
    () => (job) => handleJob(worker, job, eagerStarter.get(job))
  )
  const stop = Effect.sync(() => {
    isStopping = true
    worker.active.forEach((run) => run.onChange())
  })
  yield* forkScopedClean(Effect.interruptible(Effect.andThen(eagerStarter.jobWorker.stopping, stop)))
  yield* Effect.addFinalizer(() => stop)
  // A short run must not end before the stopped executions have been woken.
  const keepDue = addIdleCheck(tenant, Effect.succeed([]), () => Effect.succeed(NOW))
  const retry = Effect.scoped(Effect.andThen(keepDue, retryStopped(tenant, workflow._tag)))
  yield* forkScopedClean(Effect.interruptible(retry))
  return eagerStarter
})
