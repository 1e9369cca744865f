/**
 * A worker: takes jobs, runs their handlers, settles them. Their leases are kept by leases.ts.
 *
 * Owner: one a layer. Its loops live in the layer's scope; handlers run in fibers of their own, which nobody has to
 * await: one that cannot be interrupted does not hold up the layer's end.
 *
 * 1. A job is held, and its lease renewed, from its taking until its settling is committed. `concurrency` handlers run
 *    at the most; taken jobs beyond that wait here, the most urgent first. There are none of these unless handlers end
 *    faster than a transaction commits (prefetch.ts); those that wait for too long, or when the type is paused, go back.
 * 2. One loop settles and takes: what handlers ended with since the last turn, and new jobs for the free places, are
 *    one transaction. A turn is not interrupted, so nothing that was taken is forgotten.
 * 3. A turn settles no more than fits well into a transaction, counting the data that is written again with a row. One
 *    that fails is repeated smaller and takes nothing; later ones grow again while they succeed. A job whose settling
 *    fails alone, in a way that again does not help, is left to its timeout.
 * 4. A handler whose lease is lost is interrupted at once: the bell "revoked" tells of removal and expiry, a beat or a
 *    settling that meets another lock of the rest. Nothing is written for it.
 * 5. The end of the scope: nothing is taken any more; handlers have the grace period, their leases renewed; then they
 *    are interrupted; whatever is not settled then is handed back, its attempt not counted (rule J6).
 * 6. While a worker of the tenant's layer waits for a suspect, or runs one, nothing else is taken (poisonIsolation.ts).
 */
import type * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../BackendError.ts"
import { monotonicTimeMillis } from "../../runtime/clock.ts"
import { recordMetricSync } from "../../telemetry/metrics.ts"
import type { TraceContext } from "../../telemetry/traceContext.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { compareClaimOrder, elementToMapKey, type JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { MAX_BATCH_BYTES, AdaptiveBatchSize } from "../storage/batchLimits.ts"
import { type Job, getFencingToken, wasCompletedLocally } from "../storage/job.ts"
import { type JobMetrics, getJobMetrics } from "../storage/metrics.ts"
import type { StoredJobRow } from "../storage/row.ts"
import { transactClaim, claimJobs, type ClaimResult, awaitClaimable, type ClaimRequest } from "./claim.ts"
import { type Completion, type HandlerOutcome, toHandlerOutcome, completeJobs, estimateCompletionBytes } from "./completer.ts"
import { type LeasedJob, LeaseManager, estimateRewriteBytes } from "./leases.ts"
import { type PoisonIsolator, getPoisonIsolator, type IsolationMember } from "./poisonIsolation.ts"
import { PrefetchController } from "./prefetch.ts"
import { QueueGauges } from "./queueGauges.ts"

/** Jobs that one turn takes. */
const MAX_CLAIMS_PER_ITERATION = 200

/** An interrupted handler has so long for its finalizers before its job is handed back without it. */
export const INTERRUPT_TIMEOUT_MILLIS = 1_000

/** So long the end of the scope waits for the store to take the jobs back. */
const RELEASE_TIMEOUT_MILLIS = 5_000

/** What tells a handler to end. */
export interface HandlerSignals {
  /** Aborted when the handler is interrupted. */
  readonly interrupted: () => AbortSignal
  /** Aborted when a stop is coming. */
  readonly stopping: () => AbortSignal
}

/** A handler with all that it needs. */
export type RunHandler<E> = (job: Job<any>, trace: TraceContext | undefined, signals: HandlerSignals) => Effect.Effect<unknown, E>

/** How many jobs a worker runs together, and takes before one of them has ended. */
export interface WorkerCapacity {
  readonly jobs: () => number
  readonly isBatched: boolean
}

const SHUTDOWN_REASON = new Error("the worker stops")

const getInterruptController = (leased: LeasedJob): AbortController => {
  leased.interruptController ??= new AbortController()
  return leased.interruptController
}

export class Worker<E> implements IsolationMember {
  readonly #runtime: JobTypeRuntime
  readonly #model: JobTypeModel
  readonly #run: RunHandler<E>
  readonly #capacity: WorkerCapacity
  readonly #services: Context.Context<never>
  readonly #metrics: JobMetrics
  readonly #leases: LeaseManager
  readonly #isolator: PoisonIsolator
  readonly #clock: Clock.Clock
  /** The last run of each job that is held: a handler that has settled its job itself may go on beside the next run. */
  #latestById = new Map<string, LeasedJob>()
  /** Taken jobs that wait for a free handler. */
  #prefetched: Array<LeasedJob> = []
  #completions: Array<Completion> = []
  #activeHandlers = 0
  #isStarting = false
  readonly #prefetch: PrefetchController
  readonly #gauges: QueueGauges
  #isDraining = false
  readonly #stopping = Latch.makeUnsafe(false)
  /** So many jobs one turn settles at the most (3). */
  readonly #completionBatchSize = new AdaptiveBatchSize()
  /** Whether the last turn failed: then the next one only settles. */
  #lastIterationFailed = false
  /** Open while there is something for the loop to do besides new jobs. */
  readonly #wakeup = Latch.makeUnsafe(false)

  /** Handlers run with the loggers, the tracer and the clock of `services`. */
  constructor(runtime: JobTypeRuntime, model: JobTypeModel, run: RunHandler<E>, capacity: WorkerCapacity, services: Context.Context<never>) {
    const { maxAttempts, maxRunning, maxRunningPerConcurrencyKey, rateLimit, rateLimitPerConcurrencyKey } = model
    this.#runtime = runtime
    this.#model = model
    this.#run = run
    this.#capacity = capacity
    this.#services = services
    this.#metrics = getJobMetrics(model.type)
    this.#clock = Context.get(services, Clock.Clock)
    this.#isolator = getPoisonIsolator(runtime)
    // a job that waits here takes a place from another process, and an attempt from itself should this process die
    const isLimited = maxRunning !== Infinity || maxRunningPerConcurrencyKey !== Infinity || rateLimit !== undefined ||
      rateLimitPerConcurrencyKey !== undefined || capacity.isBatched
    this.#prefetch = new PrefetchController(isLimited ? 0 : maxAttempts === Infinity ? Infinity : capacity.jobs())
    this.#gauges = new QueueGauges(runtime, model)
    this.#leases = new LeaseManager(runtime, model, {
      onLost: (leased) => this.#interrupt(leased, "lost"),
      onHeartbeat: () => this.#gauges.requestSample()
    })
  }

  /** What runs until the scope closes: settles and takes (2), keeps the leases, interrupts handlers that lost theirs (4). */
  get loops(): ReadonlyArray<Effect.Effect<never>> {
    return [this.#loop, this.#leases.heartbeatLoop, this.#leases.expiryLoop, this.#leases.revocationLoop, this.#gauges.sampleLoop]
  }

  /** Ends when a stop is coming: the grace period begins. */
  get stopping(): Effect.Effect<void> {
    return this.#stopping.await
  }

  get leaseCount(): number {
    return this.#leases.size
  }

  wake(): void {
    this.#wakeup.openUnsafe()
  }

  /** From here to the end of the scope others know of this worker (6). */
  get register(): Effect.Effect<void, never, Scope.Scope> {
    return Effect.acquireRelease(
      Effect.sync(() => this.#isolator.add(this)),
      () => Effect.sync(() => this.#isolator.delete(this))
    )
  }

  /** The end (5). */
  drain(graceMillis: number): Effect.Effect<void> {
    return Effect.gen({ self: this }, function*() {
      this.#isDraining = true
      this.#stopping.openUnsafe()
      for (const { stopController } of this.#leases.jobs) stopController?.abort(SHUTDOWN_REASON)
      this.#releasePrefetched()
      this.#wakeup.openUnsafe()
      yield* Effect.timeoutOption(this.#leases.awaitIdle, graceMillis)
      for (const leased of this.#leases.jobs) this.#interrupt(leased, "shutdown")
      yield* Effect.timeoutOption(this.#leases.awaitIdle, INTERRUPT_TIMEOUT_MILLIS)
      for (const leased of this.#leases.jobs) this.#abandon(leased)
      yield* Effect.timeoutOption(this.#leases.awaitIdle, RELEASE_TIMEOUT_MILLIS)
    })
  }

  // --- internal ---

  /** Settles and takes, for ever (2). */
  get #loop(): Effect.Effect<never> {
    const step = Effect.uninterruptible(Effect.exit(this.#iteration))
    return Effect.forever(
      Effect.flatMap(step, (exit) => Exit.isSuccess(exit) ? exit.value : this.#leases.logAndBackOff("taking jobs", exit.cause))
    )
  }

  /** One turn; succeeds with what to wait for before the next one. */
  get #iteration(): Effect.Effect<Effect.Effect<void>, BackendError> {
    return Effect.suspend(() => {
      this.#wakeup.closeUnsafe()
      for (const leased of this.#prefetch.removeOverdue(this.#prefetched, this.#now)) this.#abandon(leased)
      const batch = this.#nextBatch()
      if (batch.length === 0) this.#completionBatchSize.reset()
      const { untilMillis, request } = this.#nextClaimRequest(batch.length)
      if (batch.length === 0 && request === undefined) return Effect.succeed(this.#awaitWork(Effect.never, untilMillis))
      let txStartMillis = 0
      const body = (tx: Attempt, reserved: Array<string>) =>
        Effect.flatMap(monotonicTimeMillis, (now) => {
          txStartMillis = now
          return Effect.andThen(
            completeJobs({ model: this.#model, tx, keys: this.#runtime.keys }, batch),
            request === undefined ? Effect.undefined : claimJobs(this.#runtime, this.#model, tx, request, reserved)
          )
        })
      return Effect.matchCauseEffect(transactClaim(this.#runtime, body, () => {}), {
        onFailure: (cause) => {
          this.#completions.unshift(...batch)
          return this.#onIterationFailed(batch, cause)
        },
        onSuccess: (result) => {
          const wasStarved = result !== undefined && batch.length > 0 && this.#activeHandlers === 0 &&
            request!.limit > 0 && result.jobs.length === request!.limit
          this.#prefetch.recordCommit(this.#now - txStartMillis, { wasStarved, hasBacklog: this.#prefetched.length > 0 })
          if (request?.suspect !== undefined && !result!.isIsolated) this.#isolator.onSuspectGone()
          return this.#onIterationCommitted(batch, result, txStartMillis)
        }
      })
    })
  }

  /** What a turn takes that settles so many jobs, or until when it takes nothing. */
  #nextClaimRequest(completing: number): { readonly request: ClaimRequest | undefined; readonly untilMillis: number } {
    const none = { request: undefined, untilMillis: Infinity }
    // after a failure the settling is alone, so that what fails is known
    if (this.#isDraining || (this.#lastIterationFailed && completing > 0)) return none
    const permit = this.#isolator.permit(this, completing, this.#now)
    if (permit._tag === "Blocked") return { request: undefined, untilMillis: permit.untilMillis }
    const leaseCount = this.#leases.size - completing
    const free = Math.max(0, Math.min(MAX_CLAIMS_PER_ITERATION, this.#capacity.jobs() + this.#prefetch.count - leaseCount))
    // who has jobs in hand looks whether the type was paused, also when it takes no more
    if (free === 0 && (completing === 0 || this.#prefetched.length === 0)) return none
    const suspect = permit._tag === "SuspectOnly" ? permit.suspect : undefined
    return {
      request: { limit: free, maxScheduledTime: undefined, isBusy: this.#isolator.isBusy(completing), suspect },
      untilMillis: Infinity
    }
  }

  /** Waits for work, or for what else there is, or until the first in hand has waited for too long (1). */
  #awaitWork(event: Effect.Effect<void>, untilMillis = Infinity): Effect.Effect<void> {
    const now = this.#now
    const remaining = Math.min(this.#prefetch.millisUntilOverdue(this.#prefetched, now), Math.max(0, untilMillis - now))
    const wakeup = Effect.raceFirst(this.#wakeup.await, event)
    return remaining === Infinity ? wakeup : Effect.raceFirst(wakeup, Effect.sleep(remaining))
  }

  /** What one transaction settles. */
  #nextBatch(): Array<Completion> {
    let bytes = 0
    let count = 0
    for (const completion of this.#completions) {
      bytes += estimateCompletionBytes(completion)
      if (count > 0 && (bytes > MAX_BATCH_BYTES || count >= this.#completionBatchSize.jobs)) break
      count++
    }
    return this.#completions.splice(0, count)
  }

  /** One that always fails must not hold up the others: turns get smaller until it is alone (3). */
  #onIterationFailed(
    batch: ReadonlyArray<Completion>,
    cause: Cause.Cause<BackendError>
  ): Effect.Effect<never, BackendError> {
    const error = cause.reasons.find((reason) => reason._tag === "Fail")?.error
    const isTransient = error !== undefined && error.isRetryable
    if (!isTransient && batch.length === 1 && this.#lastIterationFailed) {
      this.#completions.shift()
      this.#removeJob(batch[0]!.leased)
    }
    this.#lastIterationFailed = true
    if (batch.length > 0) this.#completionBatchSize.recordFailure(batch.length)
    return Effect.failCause(cause)
  }

  /** Starts what was taken; succeeds with what to wait for. */
  #onIterationCommitted(
    batch: ReadonlyArray<Completion>,
    result: ClaimResult | undefined,
    txStartMillis: number
  ): Effect.Effect<Effect.Effect<void>> {
    this.#lastIterationFailed = false
    this.#completionBatchSize.recordSuccess()
    for (const { leased } of batch) this.#removeJob(leased)
    this.#gauges.requestSample()
    if (result === undefined) return Effect.succeed(Effect.void)
    this.#leases.setTimeout(result.leaseTimeoutMillis, this.#now)
    return Effect.sync(() => {
      for (const [index, job] of result.jobs.entries()) this.#addJob(job, result.rows[index]!, txStartMillis)
      if (result.isIsolated) this.#isolator.onSuspectClaimed(this, this.#now, result.leaseTimeoutMillis)
      if (this.#isDraining || result.isPaused) this.#releasePrefetched()
      const compare = compareClaimOrder(this.#model)
      const sortKey = ({ priority, scheduledAt }: Job<any>) => ({ priority, scheduledAt: scheduledAt.epochMilliseconds })
      this.#prefetched.sort((a, b) => compare(sortKey(a.job), sortKey(b.job)))
      this.#startHandlers()
      if (result.jobs.length > 0 || result.hasMore) return Effect.void
      if (result.suspect !== undefined) {
        this.#isolator.requestIsolation(this, result.suspect, this.#now, result.leaseTimeoutMillis)
        this.#runtime.pendingWatch.wakeAll()
        return Effect.void
      }
      return this.#awaitWork(awaitClaimable(this.#runtime, result))
    })
  }

  /** The time that passes, in milliseconds and parts of them. */
  get #now(): number {
    return Number(this.#clock.monotonicTimeNanosUnsafe()) / 1e6
  }

  #addJob(job: Job<any>, row: StoredJobRow, txStartMillis: number): void {
    const leased: LeasedJob = {
      job,
      token: getFencingToken(job)!,
      trace: row.trace,
      claimedAtMillis: this.#now,
      startedAtMillis: 0,
      heartbeatAtMillis: txStartMillis,
      rewriteBytes: estimateRewriteBytes(row),
      interruptController: undefined,
      stopController: undefined,
      fiber: undefined,
      interruptReason: undefined,
      isDone: false
    }
    const mapKey = elementToMapKey(job.id)
    const previous = this.#latestById.get(mapKey)
    // taken again before the news of its loss came here: the new run must not go beside the old one
    if (previous !== undefined && !wasCompletedLocally(previous.token)) this.#interrupt(previous, "lost")
    this.#latestById.set(mapKey, leased)
    this.#leases.add(leased)
    this.#prefetched.push(leased)
  }

  /** Starts handlers while some are free. One can end at once: then the next one starts in the same turn. */
  #startHandlers(): void {
    if (this.#isStarting) return
    this.#isStarting = true
    while (this.#activeHandlers < this.#capacity.jobs() && this.#prefetched.length > 0) {
      const leased = this.#prefetched.shift()!
      if (leased.isDone) continue
      this.#activeHandlers++
      leased.startedAtMillis = this.#now
      const waited = Math.max(0, this.#clock.currentTimeMillisUnsafe() - leased.job.scheduledAt.epochMilliseconds)
      recordMetricSync(this.#metrics.waitingMillis, waited, this.#services)
      leased.fiber = Effect.runForkWith(this.#services)(
        Effect.suspend(() => this.#run(leased.job, leased.trace, this.#makeSignals(leased)))
      )
      leased.fiber.addObserver((exit) => {
        // the place of one that was lost, or given up on, was free before
        if (!leased.isDone) this.#activeHandlers--
        const runMillis = this.#now - leased.startedAtMillis
        this.#prefetch.recordRun(runMillis)
        recordMetricSync(this.#metrics.runMillis, runMillis, this.#services)
        this.#queueCompletion(leased, toHandlerOutcome(this.#model, leased, exit))
        leased.fiber = undefined
        // the place of a batch that lost its jobs is free only now
        this.#wakeup.openUnsafe()
        this.#startHandlers()
      })
    }
    this.#isStarting = false
  }

  #makeSignals(leased: LeasedJob): HandlerSignals {
    return {
      interrupted: () => getInterruptController(leased).signal,
      stopping: () => {
        leased.stopController ??= new AbortController()
        if (this.#isDraining) leased.stopController.abort(SHUTDOWN_REASON)
        return leased.stopController.signal
      }
    }
  }

  /** The handler has ended, or is given up on. */
  #queueCompletion(leased: LeasedJob, outcome: HandlerOutcome): void {
    if (leased.isDone) return
    leased.isDone = true
    if (leased.interruptReason === "lost") return this.#removeJob(leased)
    this.#completions.push({ leased, outcome })
    this.#wakeup.openUnsafe()
  }

  #removeJob(leased: LeasedJob): void {
    const mapKey = elementToMapKey(leased.job.id)
    if (this.#latestById.get(mapKey) === leased) this.#latestById.delete(mapKey)
    if (this.#latestById.size === 0) this.#latestById = new Map()
    this.#leases.delete(leased)
    this.#isolator.onJobRemoved(this)
    this.#wakeup.openUnsafe()
  }

  /** The worker is done with a job whose handler may go on for a while. */
  #abandon(leased: LeasedJob): void {
    if (leased.isDone) return
    if (leased.fiber !== undefined) this.#activeHandlers--
    this.#queueCompletion(leased, { _tag: "Release" })
    this.#startHandlers()
  }

  #releasePrefetched(): void {
    for (const leased of this.#prefetched.splice(0)) this.#abandon(leased)
  }

  #interrupt(leased: LeasedJob, reason: "lost" | "shutdown"): void {
    if (leased.isDone || leased.interruptReason === "lost") return
    leased.interruptReason = reason
    getInterruptController(leased).abort(reason === "lost" ? new Error("the lease of the job is lost") : SHUTDOWN_REASON)
    leased.fiber?.interruptUnsafe()
    // its place is free at once, however long the handler takes to end
    if (reason === "lost" || leased.fiber === undefined) this.#abandon(leased)
  }
}
