/**
 * The worker, which claims jobs, runs their handlers and completes them. `leases.ts` renews their leases.
 *
 * Owner: one worker per layer. Its loops live in the layer's scope. Handlers run in detached fibers, so an
 * uninterruptible handler cannot block the layer's shutdown.
 *
 * 1. A job's lease is renewed from its claim until its completion commits. At most `concurrency` handlers run.
 *    If handlers are faster than a commit, the worker prefetches more jobs (`prefetch.ts`). Prefetched jobs wait in
 *    claim order, and are released if they wait too long or the job type is paused.
 * 2. A single loop completes and claims jobs. Each iteration is one transaction that writes the results since the
 *    previous iteration and claims jobs for the free capacity. Shutdown waits for the iteration in progress, so the
 *    worker loses track of a claimed job only if the store is unresponsive. That job's lease then expires.
 * 3. An iteration's completions stay well below the transaction size limit. Their size includes the job data, which is
 *    rewritten with each row. A failed iteration is retried with a smaller batch and without claiming, and batches grow
 *    again while they succeed. If completing a single job fails through its own fault, the job is dropped and its lease
 *    expires.
 * 4. A handler whose lease is lost is interrupted immediately, and nothing is written for its job. A watch on the
 *    "revoked" key detects that a job was removed or that its lease expired. Any other loss is detected when a
 *    heartbeat or a completion finds a different fencing token.
 * 5. When the scope closes, the worker stops claiming. Handlers get the grace period, with their leases still renewed,
 *    and are then interrupted. Jobs that are not completed by then are released without counting the attempt (rule J6).
 * 6. Every claim asks the isolator, which limits the jobs that may have crashed earlier processes (`poisonIsolation.ts`).
 * 7. An iteration whose claims conflict is retried without them, and the next claim is delayed (`claimBackoff.ts`). So is
 *    the next claim of an idle worker that finds no job, if another process has claimed one since the previous scan.
 * 8. A failure of the store does not count as an attempt (rule R3). A job is released if its lease expires while the
 *    store fails to renew it, or if its handler failed with a store error and the store then fails to complete it.
 * 9. A new job can skip the queue (`eagerStart.ts`), but only while the latest scan has left no due job behind. A queued
 *    job that finds no free capacity ends that state, so eager starts cannot starve it.
 * 10. Handlers run in time slices (`base/runtime/handlerScheduler.ts`). While they queue up to start, the worker claims no job.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Latch from "effect/Latch"
import * as Random from "effect/Random"
import * as Scheduler from "effect/Scheduler"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../BackendError.ts"
import { runForkClean } from "../../base/runtime/asyncContext.ts"
import { backgroundLoop } from "../../base/runtime/backgroundLoop.ts"
import { BatchSize } from "../../base/runtime/batchSize.ts"
import { completesWithin, monotonicTimeMillis, preciseMonotonicMillis } from "../../base/runtime/clock.ts"
import { HandlerScheduler } from "../../base/runtime/handlerScheduler.ts"
import { getScheduler } from "../../base/runtime/scheduler.ts"
import { WaitGroup } from "../../base/runtime/waitGroup.ts"
import { withFinalizer } from "../../base/runtime/withFinalizer.ts"
import { byClass, CurrentWorkClass, CurrentWorkSource, type SharedClass } from "../../base/runtime/workClass.ts"
import { recordMetricSync } from "../../base/telemetry/metrics.ts"
import type { TraceContext } from "../../base/telemetry/traceContext.ts"
import { reportDelay } from "../../store/tenant/delayGauge.ts"
import { type DueCheck, type IdleCheck, NOW } from "../../store/tenant/idleChecks.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { isStoreFailure } from "../../store/transaction/failures.ts"
import { awaitDuringShutdown, awaitStoreDuringShutdown } from "../../store/transaction/storeWaits.ts"
import { NO_SLOTS } from "../definition/lanes.ts"
import { compareClaimOrder, elementToMapKey, hasSharedLimit, type JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { isPermanentFailure, MAX_BATCH_BYTES, MAX_BATCH_JOBS } from "../storage/batchLimits.ts"
import { type Job, wasCompletedLocally } from "../storage/job.ts"
import { getJobMetrics, type JobMetrics, recordJobActivity } from "../storage/metrics.ts"
import type { StoredJobRow } from "../storage/row.ts"
import { awaitClaimable, claimJobs, type ClaimRequest, type ClaimResult, transactClaim } from "./claim.ts"
import { ClaimBackoff } from "./claimBackoff.ts"
import {
  COMPLETED,
  completeJobs,
  type Completion,
  estimateCompletionBytes,
  type HandlerOutcome,
  releaseIfStoreFailed,
  toHandlerOutcome
} from "./completer.ts"
import { awaitsDeclinedUntil } from "./declinedJobs.ts"
import { checkWorker, dueOfWorker } from "./idleCheck.ts"
import { type LeasedJob, type LeaseLoss, LeaseManager, makeLeasedJob } from "./leases.ts"
import { PoisonIsolator } from "./poisonIsolation.ts"
import { PrefetchController } from "./prefetch.ts"
import { sampleQueue } from "./queueGauges.ts"

/** Maximum number of jobs that one iteration claims. */
const MAX_CLAIMS_PER_ITERATION = 200

/** The factor by which the delay of an idle worker grows when another process has taken the job (invariant 7). */
const IDLE_LOSS_FACTOR = 5

/** Time that an interrupted handler has to run its finalizers before its job is released anyway, in milliseconds. */
const INTERRUPT_TIMEOUT_MILLIS = 1_000

/** Time for which a handler may wait for the CPU before its worker leaves further jobs in the store, in milliseconds. */
const MAX_START_DELAY_MILLIS = 100

/** Lazily created abort signals for a handler. */
export interface HandlerSignals {
  /** Returns a signal that is aborted when the handler is interrupted. */
  readonly interrupted: () => AbortSignal
  /** Returns a signal that is aborted when shutdown starts. */
  readonly stopping: () => AbortSignal
}

/** Runs the handler for one job. The effect requires no services. */
export type RunHandler<E> = (
  job: Job<any>,
  trace: TraceContext | undefined,
  signals: HandlerSignals
) => Effect.Effect<unknown, E>

/** The number of jobs that a worker can currently run, and whether it passes them to a batch handler. */
export interface WorkerCapacity {
  readonly jobs: () => number
  readonly isBatched: boolean
  /** Whether jobs can skip the queue (invariant 9). The type must have no limits. */
  readonly startsEagerly?: boolean
}

const SHUTDOWN_REASON = new Error("the worker is shutting down")

const getInterruptController = (leased: LeasedJob): AbortController => {
  leased.interruptController ??= new AbortController()
  return leased.interruptController
}

export class Worker<E> {
  readonly #runtime: JobTypeRuntime
  readonly #model: JobTypeModel
  readonly #run: RunHandler<E>
  readonly #capacity: WorkerCapacity
  readonly #services: Context.Context<never>
  readonly #handlerServices: Record<SharedClass, Context.Context<never>>
  /** A manual clock has none. */
  readonly #scheduler: HandlerScheduler | undefined
  readonly #metrics: JobMetrics
  readonly #leases: LeaseManager
  readonly #isolator: PoisonIsolator
  readonly #clock: Clock.Clock
  /**
   * The latest run of each leased job, by job id. A job can have two runs at once: a handler can complete its own job
   * and keep running while the job is claimed again.
   */
  #latestById = new Map<string, LeasedJob>()
  /** Claimed jobs that are waiting for a free handler. */
  #prefetched: Array<LeasedJob> = []
  #completions: Array<Completion> = []
  #activeHandlers = 0
  /** Counts the jobs that are running or prefetched. */
  readonly #laneSlots = { ...NO_SLOTS }
  #isStartingHandlers = false
  readonly #prefetch: PrefetchController
  readonly #backoff: ClaimBackoff
  /** The number of claims of other processes at the latest scan. */
  #remoteClaims = Infinity
  /** Opened when the queue may have changed, so that the gauges are sampled. */
  readonly #needsSample = Latch.makeUnsafe(false)
  readonly #stopping = Latch.makeUnsafe(false)
  /** Limits the number of jobs that one iteration completes (invariant 3). */
  readonly #completionBatchSize = new BatchSize(MAX_BATCH_JOBS)
  /** Whether the last iteration failed. If so, the next iteration that completes jobs does not claim any. */
  #lastIterationFailed = false
  /** The result of the latest claim that found no further jobs, without its jobs. */
  #lastScan: Pick<ClaimResult, "nextDueAt" | "observed" | "watch"> | undefined
  /** Whether the latest scan left no due job behind (invariant 9). Free capacity is then no reason to scan again. */
  #isQueueDrained = false
  /** The slots that are reserved for eager starts. */
  readonly #reservedSlots = new WaitGroup()
  /** Closed during an iteration. */
  readonly #betweenIterations = Latch.makeUnsafe(true)
  /** Opened when the loop has local work, such as a result to write or newly freed capacity. */
  readonly #wakeup = Latch.makeUnsafe(false)

  /** Creates a worker whose handlers use the loggers, the tracer and the clock of `services`. */
  constructor(
    runtime: JobTypeRuntime,
    model: JobTypeModel,
    run: RunHandler<E>,
    capacity: WorkerCapacity,
    services: Context.Context<never>
  ) {
    const { maxAttempts } = model
    this.#runtime = runtime
    this.#model = model
    this.#run = run
    this.#capacity = capacity
    this.#services = services
    this.#metrics = getJobMetrics(model.type)
    this.#clock = Context.get(services, Clock.Clock)
    const scheduler = getScheduler(this.#clock)
    this.#scheduler = scheduler && new HandlerScheduler(scheduler, services)
    const scheduled = this.#scheduler ? Context.add(services, Scheduler.Scheduler, this.#scheduler) : services
    const attributed = Context.add(scheduled, CurrentWorkSource, this)
    this.#handlerServices = byClass((workClass) => Context.add(attributed, CurrentWorkClass, workClass))
    this.#backoff = new ClaimBackoff(runtime.tenant)
    this.#isolator = new PoisonIsolator(runtime.tenant, model.type, {
      slots: capacity.jobs,
      usedSlots: () => this.#usedSlots,
      leaseTimeoutMillis: () => this.#leases.timeoutMillis,
      nowMillis: () => this.#now,
      wake: () => this.wake()
    })
    // Limit prefetching. A prefetched job counts towards limits that are shared with other processes, so a type with
    // such limits does not prefetch. A prefetched job also loses an attempt if this process crashes, so a type with
    // `maxAttempts` prefetches at most one job per handler.
    const isLimited = hasSharedLimit(model) || capacity.isBatched
    this.#prefetch = new PrefetchController(isLimited ? 0 : maxAttempts === Infinity ? Infinity : capacity.jobs())
    this.#leases = new LeaseManager(runtime, model, {
      onLost: (leased, reason) => this.#interrupt(leased, reason),
      onHeartbeat: () => this.#needsSample.openUnsafe()
    })
  }

  /**
   * The loops that run until the scope closes: the main loop (invariant 2), the lease loops (invariant 4) and the gauge
   * sampler.
   */
  get loops(): ReadonlyArray<Effect.Effect<never>> {
    return [
      this.#loop,
      this.#leases.heartbeatLoop,
      this.#leases.expiryLoop,
      this.#leases.revocationLoop,
      backgroundLoop(
        this.#leases.retryOptions("sampling the queue"),
        sampleQueue(this.#runtime, this.#model, this.#needsSample, this.#backoff)
      )
    ]
  }

  /** Completes when shutdown starts, which is the beginning of the grace period. */
  get stopping(): Effect.Effect<void> {
    return this.#stopping.await
  }

  /** Whether a new job may skip the queue (invariant 9). */
  get canStartEagerly(): boolean {
    return this.#isQueueDrained && !this.#stopping.isOpen() && this.#usedSlots < this.#capacity.jobs() &&
      !this.#isolator.isIsolating && !this.#isShortOfCpu
  }

  /** Reserves a slot until an attempt ends. Returns a function that runs the job that the attempt has leased. */
  reserveSlot(tx: Attempt): (job: Job<any>, row: StoredJobRow, leaseTimeoutMillis: number, onDone: () => void) => void {
    const txStartMillis = this.#now
    let isReserved = true
    const release = () => {
      if (!isReserved) return
      isReserved = false
      this.#reservedSlots.leave()
      this.#onSlotFreed()
    }
    this.#reservedSlots.enter()
    tx.onEnd.push(release)
    return (job, row, leaseTimeoutMillis, onDone) => {
      this.#leases.setTimeout(leaseTimeoutMillis, this.#now)
      this.#addJob(job, row, txStartMillis, onDone)
      release()
      if (this.#stopping.isOpen()) this.#releasePrefetched()
      this.#startHandlers()
      // A concurrent claim has taken the slot. The loop releases the job if it waits too long.
      if (this.#prefetched.length > 0) this.wake()
    }
  }

  get idleCheck(): IdleCheck {
    return checkWorker(this.#runtime, () => ({ leased: this.#leases.jobs, lastScan: this.#lastScan }))
  }

  get dueCheck(): DueCheck {
    const due = dueOfWorker(this.#runtime, this.idleCheck, () => {
      const millis = this.#lastScan?.nextDueAt ?? NOW
      return millis > awaitsDeclinedUntil(this.#model) ? millis : NOW
    })
    return (run) => {
      // The timers of a process that was frozen can have stood still.
      if ((this.#lastScan?.nextDueAt ?? Infinity) <= this.#clock.currentTimeMillisUnsafe()) this.wake()
      return due(run)
    }
  }

  wake(): void {
    this.#wakeup.openUnsafe()
  }

  #onSlotFreed(): void {
    if (!this.#isQueueDrained) this.#wakeup.openUnsafe()
  }

  /** Takes part in poison-job isolation (invariant 6) and in the delay gauge, until the scope closes. */
  get register(): Effect.Effect<void, never, Scope.Scope> {
    return Effect.andThen(this.#isolator.register, reportDelay(() => this.#scheduler?.delayMillis ?? 0))
  }

  /** Shuts the worker down gracefully (invariant 5). */
  drain(graceMillis: number): Effect.Effect<void> {
    return Effect.gen({ self: this }, function*() {
      this.#stopping.openUnsafe()
      for (const { stopController } of this.#leases.jobs) stopController?.abort(SHUTDOWN_REASON)
      this.#releasePrefetched()
      this.#wakeup.openUnsafe()
      const { backend, cleanupQueue } = this.#runtime.tenant
      const idle = Effect.all([this.#reservedSlots.idle, this.#betweenIterations.await, this.#leases.awaitIdle])
      if (this.#leases.size === 0) return yield* awaitStoreDuringShutdown(backend, idle)
      if (yield* awaitDuringShutdown(backend, idle, graceMillis)) return
      for (const leased of this.#leases.jobs) this.#interrupt(leased, "shutdown")
      const abandon = Effect.sync(() => {
        for (const leased of this.#leases.jobs) this.#abandon(leased)
      })
      const release = Effect.all([completesWithin(idle, INTERRUPT_TIMEOUT_MILLIS), abandon, idle])
      yield* cleanupQueue.awaitAfterGrace(release, graceMillis)
    })
  }

  // --- internal ---

  /** The main loop, which completes and claims jobs (invariant 2). */
  get #loop(): Effect.Effect<never> {
    const step = Effect.flatten(withFinalizer((setFinalizer) => {
      this.#betweenIterations.closeUnsafe()
      setFinalizer(() => {
        this.#betweenIterations.openUnsafe()
      })
      return this.#iteration
    }))
    return backgroundLoop(this.#leases.retryOptions("completing or claiming jobs"), step)
  }

  /** Runs one iteration and returns the effect to wait for before the next one. */
  get #iteration(): Effect.Effect<Effect.Effect<void>, BackendError> {
    return Effect.suspend(() => {
      this.#wakeup.closeUnsafe()
      for (const leased of this.#prefetch.removeOverdue(this.#prefetched, this.#now)) this.#abandon(leased)
      const completions = this.#takeCompletions()
      if (completions.length === 0) this.#completionBatchSize.reset()
      const { delay, request } = this.#nextClaimRequest(completions.length)
      if (request === undefined && delay !== this.#backoff.wait) this.#isQueueDrained = false
      if (completions.length === 0 && request === undefined) {
        return Effect.succeed(this.#awaitWork(delay ?? Effect.never))
      }
      this.#lastScan = undefined
      let txStartMillis = 0
      let hasClaimed = false
      let hasConflicted = false
      const body = (tx: Attempt, reservedKeys: Array<string>, isAfterConflict: boolean) =>
        Effect.gen({ self: this }, function*() {
          if (isAfterConflict && hasClaimed && !hasConflicted) {
            hasConflicted = true
            this.#backoff.recordLoss(this.#now - txStartMillis, yield* Random.nextBetween(1.5, 2.5))
          }
          txStartMillis = yield* monotonicTimeMillis
          yield* completeJobs({ model: this.#model, tx, keys: this.#runtime.keys }, completions)
          if (request === undefined || hasConflicted) return undefined
          this.#isolator.beginScan()
          const result = yield* claimJobs(this.#runtime, this.#model, tx, request, reservedKeys)
          hasClaimed = result.jobs.length > 0
          return result
        })
      return Effect.matchCauseEffect(transactClaim(this.#runtime, body), {
        onFailure: (cause) => {
          this.#isQueueDrained = false
          this.#completions.unshift(...completions)
          return Effect.andThen(this.#isolator.endScan([]), this.#onIterationFailed(completions, cause))
        },
        onSuccess: (result) => {
          const wasStarved = result !== undefined && completions.length > 0 && this.#activeHandlers === 0 &&
            request!.limit > 0 && result.jobs.length === request!.limit
          this.#prefetch.recordCommit(this.#now - txStartMillis, {
            wasStarved,
            hasBacklog: this.#prefetched.length > 0
          })
          this.#isQueueDrained = this.#capacity.startsEagerly === true && result !== undefined && request!.limit > 0 &&
            !result.hasMore && !result.isPaused && this.#isolator.rescanAtMillis === undefined
          if (result !== undefined) this.#recordScan(result, txStartMillis)
          return this.#onIterationCommitted(completions, result, txStartMillis)
        }
      })
    })
  }

  /** Delays the next claim of an idle worker if another process has claimed a job since the previous scan. */
  #recordScan({ jobs, remoteClaims }: ClaimResult, txStartMillis: number): void {
    const isLost = remoteClaims !== undefined && remoteClaims > this.#remoteClaims
    if (isLost) this.#backoff.recordLoss(this.#now - txStartMillis, IDLE_LOSS_FACTOR)
    this.#backoff.recordScan(jobs.length)
    this.#remoteClaims = remoteClaims ?? this.#remoteClaims
  }

  /** Returns the claim request for an iteration that completes `completing` jobs. With `delay`, the worker may claim after that wait. */
  #nextClaimRequest(completing: number): { request?: ClaimRequest; delay?: Effect.Effect<void> } {
    // After a failed iteration, complete jobs without claiming. Another failure can then be attributed to the
    // completions.
    if (this.#stopping.isOpen() || (this.#lastIterationFailed && completing > 0)) return {}
    const leaseCount = this.#usedSlots - completing
    const free = Math.max(
      0,
      Math.min(MAX_CLAIMS_PER_ITERATION, this.#capacity.jobs() + this.#prefetch.count - leaseCount)
    )
    // A worker with prefetched jobs sends a request even without free capacity, to learn whether the type was paused.
    if (free === 0 && (completing === 0 || this.#prefetched.length === 0)) return {}
    if (this.#isShortOfCpu) return { delay: this.#scheduler!.starts.background.turn }
    if (this.#backoff.remainingMillis(this.#now) > 0) return { delay: this.#backoff.wait }
    return {
      request: {
        limit: free,
        maxScheduledTime: undefined,
        slots: this.#laneSlots,
        isolator: this.#isolator,
        countsRemoteClaims: this.#usedSlots === 0
      }
    }
  }

  /** Waits for local work, for `event`, for `untilMillis`, or until a prefetched job is overdue (invariant 1). */
  #awaitWork(event: Effect.Effect<void>, untilMillis = Infinity): Effect.Effect<void> {
    const now = this.#now
    const remaining = Math.min(this.#prefetch.millisUntilOverdue(this.#prefetched, now), Math.max(0, untilMillis - now))
    const wakeup = Effect.raceFirst(this.#wakeup.await, event)
    return remaining === Infinity ? wakeup : Effect.raceFirst(wakeup, Effect.sleep(Math.ceil(remaining)))
  }

  /** Dequeues the completions for one transaction. */
  #takeCompletions(): Array<Completion> {
    let bytes = 0
    let count = 0
    for (const completion of this.#completions) {
      bytes += estimateCompletionBytes(completion)
      if (count > 0 && (bytes > MAX_BATCH_BYTES || count >= this.#completionBatchSize.limit)) break
      count++
    }
    return this.#completions.splice(0, count)
  }

  /**
   * Halves the number of completions per iteration. A completion that always fails therefore ends up alone in its
   * transaction and can be dropped (invariant 3).
   */
  #onIterationFailed(
    completions: ReadonlyArray<Completion>,
    cause: Cause.Cause<BackendError>
  ): Effect.Effect<never, BackendError> {
    if (isStoreFailure(Cause.squash(cause))) this.#completions = this.#completions.map(releaseIfStoreFailed)
    if (isPermanentFailure(cause) && completions.length === 1 && this.#lastIterationFailed) {
      this.#completions.shift()
      this.#removeJob(completions[0]!.leased)
    }
    this.#lastIterationFailed = true
    if (completions.length > 0) this.#completionBatchSize.shrink(completions.length)
    return Effect.failCause(cause)
  }

  /** Starts the claimed jobs and returns the effect to wait for before the next iteration. */
  #onIterationCommitted(
    completions: ReadonlyArray<Completion>,
    result: ClaimResult | undefined,
    txStartMillis: number
  ): Effect.Effect<Effect.Effect<void>> {
    this.#lastIterationFailed = false
    this.#completionBatchSize.grow()
    for (const { leased } of completions) this.#removeJob(leased)
    // The isolator has counted the completed jobs as running.
    if (completions.length > 0 && this.#isolator.rescanAtMillis !== undefined) this.wake()
    this.#needsSample.openUnsafe()
    const warnings = this.#isolator.endScan(result?.jobs ?? [])
    if (result === undefined) return Effect.succeed(Effect.void)
    this.#leases.setTimeout(result.leaseTimeoutMillis, this.#now)
    return Effect.map(warnings, () => {
      for (const [index, job] of result.jobs.entries()) this.#addJob(job, result.rows[index]!, txStartMillis)
      if (this.#stopping.isOpen() || result.isPaused) this.#releasePrefetched()
      const compare = compareClaimOrder(this.#model)
      const sortKey = ({ priority, scheduledAt }: Job<any>) => ({
        priority,
        scheduledAt: scheduledAt.epochMilliseconds
      })
      this.#prefetched.sort((a, b) => compare(sortKey(a.job), sortKey(b.job)))
      this.#startHandlers()
      if (result.hasMore || this.#completions.length > 0) return Effect.void
      const { rescanAtMillis } = this.#isolator
      if (rescanAtMillis !== undefined) return this.#awaitWork(awaitClaimable(result), rescanAtMillis)
      this.#lastScan = { nextDueAt: result.nextDueAt, observed: result.observed, watch: result.watch }
      return this.#awaitWork(awaitClaimable(result))
    })
  }

  /** The monotonic time in fractional milliseconds. */
  get #now(): number {
    return preciseMonotonicMillis(this.#clock)
  }

  #addJob(job: Job<any>, row: StoredJobRow, txStartMillis: number, onDone?: () => void): void {
    const leased = makeLeasedJob(job, row, txStartMillis, this.#now, onDone)
    const mapKey = elementToMapKey(job.id)
    const previous = this.#latestById.get(mapKey)
    // The job was claimed again before this worker noticed the lost lease. The old run must not overlap the new one.
    if (previous !== undefined && !wasCompletedLocally(previous.token)) this.#interrupt(previous, "lost")
    this.#latestById.set(mapKey, leased)
    this.#leases.add(leased)
    this.#laneSlots[leased.lane]++
    this.#prefetched.push(leased)
  }

  /**
   * Starts handlers while there is free capacity. A handler that ends synchronously calls this method again. The nested
   * call returns immediately, and the outer loop starts the next handler.
   */
  #startHandlers(): void {
    if (this.#isStartingHandlers) return
    this.#isStartingHandlers = true
    while (this.#activeHandlers < this.#capacity.jobs() && this.#prefetched.length > 0) {
      const leased = this.#prefetched.shift()!
      if (leased.isDone) continue
      this.#activeHandlers++
      const workClass = leased.lane === "retried" || leased.job.attempt > 1 ? "retry" : "background"
      // The jobs of a batch only join it. The batch waits for its turn.
      const turn = this.#capacity.isBatched ? undefined : this.#scheduler?.starts[workClass].turn
      leased.fiber = runForkClean(this.#handlerServices[workClass])(
        Effect.flatMap(turn ?? Effect.void, () => this.#runHandler(leased))
      )
      leased.fiber.addObserver((exit) => {
        // The capacity of a lost or abandoned job was already freed.
        if (!leased.isDone) this.#activeHandlers--
        if (leased.startedAtMillis !== undefined) {
          const runMillis = this.#now - leased.startedAtMillis
          this.#prefetch.recordRun(runMillis)
          recordMetricSync(this.#metrics.runMillis, runMillis, this.#services)
        }
        const isCompleted = Exit.isSuccess(exit) && exit.value === COMPLETED
        this.#queueCompletion(leased, isCompleted ? undefined : toHandlerOutcome(this.#model, leased, exit))
        leased.fiber = undefined
        // Wake the main loop even if no completion was queued. A batch handler whose leases were lost frees its
        // capacity only when it ends.
        if (!isCompleted) this.#wakeup.openUnsafe()
        this.#startHandlers()
      })
    }
    this.#isStartingHandlers = false
  }

  /** Runs a handler whose turn has come, or releases its job if it is too late for that. */
  #runHandler(leased: LeasedJob): Effect.Effect<unknown, E> {
    const now = this.#now
    if (this.#stopping.isOpen() || this.#leases.isOverdue(leased, now)) {
      leased.interruptReason ??= this.#stopping.isOpen() ? "shutdown" : "unrenewed"
      return Effect.interrupt
    }
    leased.startedAtMillis = now
    const waited = Math.max(0, this.#clock.currentTimeMillisUnsafe() - leased.job.scheduledAt.epochMilliseconds)
    recordMetricSync(this.#metrics.waitingMillis, waited, this.#services)
    recordJobActivity(this.#runtime.tenant, this.#model.type, "maxJobWaitMillis", waited)
    return this.#run(leased.job, leased.trace, this.#makeSignals(leased))
  }

  #makeSignals(leased: LeasedJob): HandlerSignals {
    return {
      interrupted: () => getInterruptController(leased).signal,
      stopping: () => {
        leased.stopController ??= new AbortController()
        if (this.#stopping.isOpen()) leased.stopController.abort(SHUTDOWN_REASON)
        return leased.stopController.signal
      }
    }
  }

  /** Queues the outcome of a handler that has ended or was abandoned. If the lease is gone, drops the job instead. */
  #queueCompletion(leased: LeasedJob, outcome: HandlerOutcome | undefined): void {
    if (leased.isDone) return
    leased.isDone = true
    this.#laneSlots[leased.lane]--
    if (outcome === undefined || leased.interruptReason === "lost") {
      this.#removeJob(leased)
      this.#onSlotFreed()
    } else {
      this.#completions.push({ leased, outcome })
      this.#wakeup.openUnsafe()
    }
    leased.onDone?.()
  }

  #removeJob(leased: LeasedJob): void {
    const mapKey = elementToMapKey(leased.job.id)
    if (this.#latestById.get(mapKey) === leased) this.#latestById.delete(mapKey)
    if (this.#latestById.size === 0) this.#latestById = new Map()
    this.#leases.delete(leased)
    this.#isolator.onJobRemoved(leased.job)
  }

  /** Retries that wait for their smaller share are no reason to leave new jobs. */
  get #isShortOfCpu(): boolean {
    return (this.#scheduler?.starts.background.delayMillis ?? 0) > MAX_START_DELAY_MILLIS
  }

  get #usedSlots(): number {
    return this.#leases.size + this.#reservedSlots.count
  }

  /** Frees a job's capacity and releases the job without waiting for its handler, which may still be running. */
  #abandon(leased: LeasedJob): void {
    if (leased.isDone) return
    if (leased.fiber !== undefined) this.#activeHandlers--
    this.#queueCompletion(leased, { _tag: "Release" })
    this.#startHandlers()
  }

  #releasePrefetched(): void {
    for (const leased of this.#prefetched.splice(0)) this.#abandon(leased)
  }

  #interrupt(leased: LeasedJob, reason: LeaseLoss | "shutdown"): void {
    if (leased.isDone || leased.interruptReason === "lost") return
    leased.interruptReason = reason
    getInterruptController(leased).abort(
      reason === "shutdown" ? SHUTDOWN_REASON : new Error("the job's lease was lost")
    )
    leased.fiber?.interruptUnsafe()
    // Free the capacity immediately, however long the handler takes to end.
    if (reason !== "shutdown" || leased.fiber === undefined) this.#abandon(leased)
  }
}
