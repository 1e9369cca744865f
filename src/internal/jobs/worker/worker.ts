/**
 * The worker of a job type. Its loop is `#claimLoop`: one transaction writes the results of the handlers that have ended and
 * claims jobs for the free slots, and then the loop waits for a reason to do that again. Each policy has its own module:
 *
 * - `claim/` chooses the jobs, and `poisonIsolation.ts` holds back those that may have crashed a process.
 * - `claimBackoff.ts` delays a worker that loses its jobs to other processes.
 * - `handlerPool.ts` runs the handlers, and `prefetch.ts` decides how many jobs wait for one.
 * - `leases.ts` renews the leases, and reports those that are lost.
 * - `completer.ts` collects the results, and writes them.
 *
 * Owner: one worker per layer. Its loops live in the layer's scope.
 *
 * 1. A job has a slot and a renewed lease from its claim until its completion commits, or until the lease is lost.
 * 2. Shutdown waits for every transaction that can lease a job to this worker. The worker therefore loses track of a job only
 *    if the store is unresponsive, and that job's lease then expires.
 * 3. Neither a shutdown nor a failure of the store counts as an attempt of a job.
 * 4. A new job can skip the queue (`eagerStart.ts`), but only while the latest scan has left no due job behind. A queued
 *    job that finds no free slot ends that state, so eager starts cannot starve it.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Latch from "effect/Latch"
import * as Random from "effect/Random"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../BackendError.ts"
import { forkScopedClean } from "../../base/runtime/asyncContext.ts"
import { backgroundLoop } from "../../base/runtime/backgroundLoop.ts"
import { completesWithin, monotonicTimeMillis } from "../../base/runtime/clock.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { WaitGroup } from "../../base/runtime/waitGroup.ts"
import { reportDelay } from "../../store/tenant/delayGauge.ts"
import { addIdleCheck, NOW } from "../../store/tenant/idleChecks.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { awaitDuringShutdown, awaitStoreDuringShutdown } from "../../store/transaction/storeWaits.ts"
import {
  awaitClaimable,
  claimJobs,
  type ClaimResult,
  prefetchClaim,
  type ScanEnd,
  transactClaim
} from "../claim/claim.ts"
import { awaitsDeclinedUntil } from "../claim/declinedJobs.ts"
import type { ClaimAttempt, ClaimedJob, ClaimRequest } from "../claim/scan.ts"
import { elementToMapKey } from "../definition/model.ts"
import { ClaimBackoff } from "./claimBackoff.ts"
import { completeJobs, type Completion, CompletionQueue, type HandlerOutcome } from "./completer.ts"
import { HandlerPool, type WorkerSetup } from "./handlerPool.ts"
import { closeRecord, type HeldRecord, keysOfRecord } from "./heldRecords.ts"
import { checkWorker, dueOfWorker } from "./idleCheck.ts"
import { type LeasedJob, LeaseManager, makeLeasedJob } from "./leases.ts"
import { PoisonIsolator } from "./poisonIsolation.ts"
import { sampleQueue } from "./queueGauges.ts"

/** Maximum number of jobs that one iteration claims. */
const MAX_CLAIMS_PER_ITERATION = 500

/** How often a lost claim is repeated at once, and the most jobs per queue of a claim that is. Larger ones would overlap again. */
const MAX_IMMEDIATE_RETRIES = 4
const MAX_RETRIED_JOBS_PER_QUEUE = 64

/** The share of a worker's slots that may go to jobs by turn, however many jobs their keys are running. */
const TURN_SHARE = 1 / 8

/** Time that an interrupted handler has to run its finalizers before its job is released anyway, in milliseconds. */
const INTERRUPT_TIMEOUT_MILLIS = 1_000

/** Why an iteration claims no jobs. */
type Obstacle = "stopping" | "retryingCompletions" | "full" | "shortOfCpu" | "backingOff"

/** How an iteration has ended. After `"busy"` the next one starts at once. With `"drained"`, it has claimed all that it may. */
type Status = "busy" | "drained" | Obstacle

/**
 * Returns whether a claim that has conflicted tries again at once. With a backlog, other jobs are waiting for it. If it has
 * changed markers, it may have lost only to a producer or to the end of a run, and the retry removes none.
 */
const isWorthRetrying = (claim: ClaimResult, lost: ClaimAttempt): boolean => {
  if (lost.conflicts === 0 && (lost.removals > 0 || lost.hasHeld)) return true
  const queues = new Set(
    claim.jobs.map(({ row }) => row.concurrencyKey === undefined ? "" : elementToMapKey(row.concurrencyKey))
  )
  return claim.hasMore && claim.jobs.length <= MAX_RETRIED_JOBS_PER_QUEUE * queues.size &&
    lost.conflicts < MAX_IMMEDIATE_RETRIES
}

export class Worker<E> {
  readonly #setup: WorkerSetup<E>
  readonly #handlers: HandlerPool<E>
  readonly #leases: LeaseManager
  readonly #completions: CompletionQueue
  readonly #isolator: PoisonIsolator
  readonly #backoff: ClaimBackoff
  /** Opens when the loop has local work, such as a result to write or a free slot. */
  readonly #wakeup = Latch.makeUnsafe(false)
  /** Opens when the queue may have changed, so that the gauges are sampled. */
  readonly #needsSample = Latch.makeUnsafe(false)
  /** The iteration and the eager starts in progress. Each eager start holds a slot. */
  readonly #iteration = new WaitGroup()
  readonly #eagerStarts = new WaitGroup()
  /** Set from a scan that has drained the queue until the next transaction. */
  #lastScan: ScanEnd | undefined
  /** Whether new jobs may skip the queue, because no due job waits in it. */
  #maySkipQueue = false
  /** Whether jobs may wait for a limit, although this worker has free slots. */
  #mayBeLimited = false

  constructor(setup: WorkerSetup<E>) {
    const { capacity, model, runtime } = setup
    const wake = () => this.#wakeup.openUnsafe()
    this.#setup = setup
    this.#completions = new CompletionQueue(model)
    this.#handlers = new HandlerPool(setup, {
      isLeaseOverdue: (leased, nowMillis) => this.#leases.isOverdue(leased, nowMillis),
      onDone: (leased, outcome) => this.#onHandlerDone(leased, outcome),
      wake
    })
    this.#leases = new LeaseManager(runtime, model, {
      onLost: (leased, reason) => this.#handlers.interrupt(leased, reason),
      onHeartbeat: () => this.#needsSample.openUnsafe()
    })
    this.#isolator = new PoisonIsolator(runtime.tenant, model.type, {
      slots: capacity.jobs,
      usedSlots: () => this.#usedSlots,
      leaseTimeoutMillis: () => this.#leases.timeoutMillis,
      nowMillis: () => this.#handlers.now,
      wake
    })
    this.#backoff = new ClaimBackoff(runtime.tenant)
  }

  /** Runs the worker until the scope closes. Its handlers then have `graceMillis` to end. */
  start(graceMillis: number): Effect.Effect<void, never, Scope.Scope> {
    return Effect.gen({ self: this }, function*() {
      const sample = sampleQueue(this.#setup.runtime, this.#setup.model, this.#needsSample, this.#backoff)
      yield* this.#isolator.register
      yield* reportDelay(() => this.#handlers.scheduler?.delayMillis ?? 0)
      yield* this.#addIdleCheck()
      yield* forkScopedClean(this.#claimLoop())
      yield* forkScopedClean(this.#leases.heartbeatLoop)
      yield* forkScopedClean(this.#leases.expiryLoop)
      yield* forkScopedClean(this.#leases.revocationLoop)
      yield* forkScopedClean(backgroundLoop(this.#leases.retryOptions("sampling the queue"), sample))
      // Finalizers run in reverse order, so the loops keep running until the drain has finished.
      yield* Effect.addFinalizer(() => this.#drain(graceMillis))
    })
  }

  // --- the loop ---

  #claimLoop(): Effect.Effect<never> {
    const step = Effect.gen({ self: this }, function*() {
      this.#wakeup.closeUnsafe()
      const status = yield* this.#iteration.track(Effect.gen(() => this.#iterate()))
      if (status !== "busy") yield* this.#awaitWork(status)
    })
    return backgroundLoop(this.#leases.retryOptions("completing or claiming jobs"), step)
  }

  /** Waits for the first event after which another iteration could do something. */
  #awaitWork(status: Status): Effect.Effect<void> {
    const events = [this.#wakeup.await]
    let timeoutMillis = this.#handlers.millisUntilOverdue
    if (status === "shortOfCpu") events.push(this.#handlers.scheduler!.starts.background.turn)
    if (status === "backingOff") events.push(this.#backoff.wait)
    if (status === "drained") {
      events.push(awaitClaimable(this.#lastScan!))
      timeoutMillis = Math.min(timeoutMillis, (this.#isolator.rescanAtMillis ?? Infinity) - this.#handlers.now)
    }
    if (timeoutMillis < Infinity) events.push(Effect.sleep(Math.max(0, Math.ceil(timeoutMillis))))
    return Effect.raceAllFirst(events)
  }

  /** Completes and claims jobs in one transaction, and starts the handlers of the claimed jobs. */
  *#iterate(): Effect.fn.Return<Status, BackendError> {
    this.#handlers.releaseOverdue()
    const completions = this.#completions.take()
    const obstacle = this.#findObstacle(completions.length)
    // Jobs may now wait in the queue. During a backoff they do not, because other processes claim them.
    if (obstacle !== undefined && obstacle !== "backingOff") this.#maySkipQueue = false
    if (obstacle !== undefined && completions.length === 0) return obstacle

    const request = obstacle === undefined ? this.#makeRequest(completions.length) : undefined
    const spent = this.#leases.findSpent(completions.map(({ leased }) => leased))
    this.#lastScan = undefined
    const exit = yield* Effect.exit(this.#transact(completions, spent, request))
    this.#maySkipQueue = false
    if (Exit.isFailure(exit)) {
      const dropped = this.#completions.recordFailure(completions, exit.cause)
      if (dropped !== undefined) this.#freeSlot(dropped)
      yield* this.#isolator.endScan([])
      return yield* Effect.failCause(exit.cause)
    }

    const { claim, startMillis } = exit.value
    this.#adapt(completions.length, request?.limit ?? 0, claim, this.#handlers.now - startMillis)
    for (const { leased } of completions) this.#freeSlot(leased)
    this.#leases.forget(spent)
    this.#needsSample.openUnsafe()
    yield* this.#isolator.endScan(claim?.jobs.map(({ job }) => job) ?? [])
    if (claim === undefined) return "busy"

    this.#runJobs(claim, startMillis)
    // The isolator may have held a job back because of those that have now been completed.
    const mayAdmitMore = completions.length > 0 && this.#isolator.isHoldingBack
    if (claim.hasMore || mayAdmitMore || !this.#completions.isEmpty) return "busy"
    this.#lastScan = { nextDueAt: claim.nextDueAt, observed: claim.observed, watch: claim.watch }
    return "drained"
  }

  /** Returns what keeps an iteration that completes `completing` jobs from claiming others. */
  #findObstacle(completing: number): Obstacle | undefined {
    if (this.#handlers.stopping.isOpen()) return "stopping"
    // Without a claim, another failure can be attributed to the completions.
    if (this.#completions.hasFailed && completing > 0) return "retryingCompletions"
    // Even a claim of no jobs learns of a pause, after which the prefetched jobs must not start.
    const checksPause = completing > 0 && this.#handlers.hasPrefetched
    const needsNoSlot = checksPause || this.#setup.runtime.claims.hasDueMarkers
    if (this.#countFreeSlots(completing) === 0 && !needsNoSlot) return "full"
    if (this.#handlers.isShortOfCpu) return "shortOfCpu"
    if (this.#backoff.remainingMillis(this.#handlers.now) > 0) return "backingOff"
    return undefined
  }

  #makeRequest(completing: number): ClaimRequest {
    const { capacity, model } = this.#setup
    const limit = Math.min(MAX_CLAIMS_PER_ITERATION, this.#countFreeSlots(completing))
    return {
      limit,
      prefetched: Math.min(limit, this.#handlers.prefetch.count),
      maxScheduledTime: undefined,
      turnSlots: Math.ceil(TURN_SHARE * capacity.jobs()) - this.#handlers.turnSlots,
      // The run of a workflow ends in a transaction of its own, after which a shared record would need another.
      sharesLeases: model.isResumable !== true,
      slots: this.#handlers.laneSlots,
      isolator: this.#isolator,
      // Only an idle worker leaves the jobs to a process that is quicker to claim them.
      countsRemoteClaims: this.#usedSlots === 0
    }
  }

  /** Runs the transaction of an iteration. A claim that is not worth retrying is left out, and the worker backs off. */
  #transact(
    completions: ReadonlyArray<Completion>,
    spent: ReadonlyArray<HeldRecord<LeasedJob>>,
    request: ClaimRequest | undefined
  ) {
    const { model, runtime } = this.#setup
    let startMillis = 0
    let claim: ClaimResult | undefined
    return transactClaim(runtime, (tx, attempt, lost) =>
      Effect.gen({ self: this }, function*() {
        if (lost !== undefined && claim !== undefined && claim.jobs.length > 0 && !isWorthRetrying(claim, lost)) {
          request = undefined
          this.#backoff.recordLoss(this.#handlers.now - startMillis, yield* Random.nextBetween(1.5, 2.5))
        }
        claim = undefined
        startMillis = yield* monotonicTimeMillis
        const jobScope = { model, tx, keys: runtime.keys }
        yield* allReads([
          tx.prefetch(() => spent.flatMap((record) => keysOfRecord(jobScope, record))),
          request === undefined ? Effect.void : prefetchClaim(jobScope, runtime, request),
          completeJobs(jobScope, completions)
        ])
        for (const { name } of spent) yield* closeRecord(jobScope, name)
        if (request === undefined) return { claim, startMillis }
        this.#isolator.beginScan()
        claim = yield* claimJobs(runtime, model, tx, request, attempt)
        return { claim, startMillis }
      }))
  }

  /** Adjusts the batch size, the prefetching and the backoff after a transaction has committed in `millis`. */
  #adapt(completed: number, requested: number, claim: ClaimResult | undefined, millis: number): void {
    this.#completions.recordCommit()
    const gotAll = requested > 0 && claim?.jobs.length === requested
    const wasStarved = gotAll && completed > 0
    this.#handlers.prefetch.recordCommit(millis, {
      wasStarved,
      hasBacklog: this.#handlers.hasPrefetched,
      isLimited: claim?.mayBeLimited ?? this.#mayBeLimited
    })
    if (claim === undefined) return
    if (claim.remoteClaims !== undefined) this.#backoff.recordRemoteClaims(claim.remoteClaims, millis)
    this.#backoff.recordScan(claim.jobs.length)
    this.#mayBeLimited = claim.mayBeLimited
    const wasScanIncomplete = requested === 0 || claim.hasMore
    const mayHaveLeftJobs = wasScanIncomplete || claim.isPaused || this.#isolator.isHoldingBack
    this.#maySkipQueue = this.#setup.capacity.startsEagerly === true && !mayHaveLeftJobs
  }

  // --- slots ---

  get #usedSlots(): number {
    return this.#leases.size + this.#eagerStarts.count
  }

  #countFreeSlots(completing: number): number {
    return Math.max(0, this.#setup.capacity.jobs() + this.#handlers.prefetch.count - this.#usedSlots + completing)
  }

  /** Takes over the jobs that a transaction has leased. Their leases count from its start. */
  #runJobs({ isPaused, jobs, leaseTimeoutMillis }: ClaimResult, startMillis: number): void {
    const { now } = this.#handlers
    this.#leases.setTimeout(leaseTimeoutMillis, now)
    for (const claimed of jobs) this.#addJob(makeLeasedJob(claimed, startMillis, now))
    if (isPaused) this.#handlers.releasePrefetched()
    else this.#handlers.start()
  }

  #addJob(leased: LeasedJob): void {
    this.#handlers.add(leased)
    this.#leases.add(leased)
  }

  #onHandlerDone(leased: LeasedJob, outcome: HandlerOutcome | undefined): void {
    if (outcome === undefined) {
      this.#freeSlot(leased)
      this.#requestScan()
    } else {
      this.#completions.add({ leased, outcome })
      this.#wakeup.openUnsafe()
    }
  }

  #freeSlot(leased: LeasedJob): void {
    this.#leases.delete(leased)
    this.#isolator.onJobRemoved(leased.job)
  }

  /** Makes the loop fill a free slot, unless it knows that no job waits. */
  #requestScan(): void {
    if (!this.#maySkipQueue) this.#wakeup.openUnsafe()
  }

  // --- eager starts ---

  get canStartEagerly(): boolean {
    if (!this.#maySkipQueue || this.#handlers.stopping.isOpen() || this.#isolator.isIsolating) return false
    return this.#usedSlots < this.#setup.capacity.jobs() && !this.#handlers.isShortOfCpu
  }

  /** Whether a job that keeps its slot while it is idle holds up no other job. */
  get hasSpareSlot(): boolean {
    return this.canStartEagerly && !this.#mayBeLimited
  }

  /** Reserves a slot until an attempt ends. Returns a function that runs the job that the attempt has leased. */
  reserveSlot(tx: Attempt): (claimed: ClaimedJob, leaseTimeoutMillis: number, onDone: () => void) => void {
    const startMillis = this.#handlers.now
    let isReserved = true
    const release = () => {
      if (!isReserved) return
      isReserved = false
      this.#eagerStarts.leave()
      this.#requestScan()
    }
    this.#eagerStarts.enter()
    tx.onEnd.push(release)
    return (claimed, leaseTimeoutMillis, onDone) => {
      const { now } = this.#handlers
      this.#leases.setTimeout(leaseTimeoutMillis, now)
      this.#addJob(makeLeasedJob(claimed, startMillis, now, onDone))
      release()
      this.#handlers.start()
      // A concurrent claim has taken the slot. The loop releases the job if it waits too long.
      if (this.#handlers.hasPrefetched) this.#wakeup.openUnsafe()
    }
  }

  // --- shutdown and idleness ---

  /** Completes when shutdown starts, which is the beginning of the grace period. */
  get stopping(): Effect.Effect<void> {
    return this.#handlers.stopping.await
  }

  /** Stops claiming, and waits for the handlers. After the grace period, interrupts them and releases their jobs. */
  #drain(graceMillis: number): Effect.Effect<void> {
    return Effect.gen({ self: this }, function*() {
      const { backend, cleanupQueue } = this.#setup.runtime.tenant
      this.#handlers.stop(this.#leases.jobs)
      this.#wakeup.openUnsafe()
      const idle = Effect.all([this.#eagerStarts.idle, this.#iteration.idle, this.#leases.awaitIdle])
      if (this.#leases.size === 0) return yield* awaitStoreDuringShutdown(backend, idle)
      if (yield* awaitDuringShutdown(backend, idle, graceMillis)) return
      for (const leased of this.#leases.jobs) this.#handlers.interrupt(leased, "shutdown")
      const abandon = Effect.sync(() => {
        for (const leased of this.#leases.jobs) this.#handlers.abandon(leased)
      })
      const release = Effect.all([completesWithin(idle, INTERRUPT_TIMEOUT_MILLIS), abandon, idle])
      yield* cleanupQueue.awaitAfterGrace(release, graceMillis)
    })
  }

  /** Reports the worker's unfinished and upcoming work to tests and to `Tenant.runUntilIdle`. */
  #addIdleCheck(): Effect.Effect<void, never, Scope.Scope> {
    const { model, runtime, services } = this.#setup
    const clock = Context.get(services, Clock.Clock)
    const lastScan = () => this.#isolator.isHoldingBack ? undefined : this.#lastScan
    const idleCheck = checkWorker(runtime, () => ({ leased: this.#leases.jobs, lastScan: lastScan() }))
    const dueCheck = dueOfWorker(runtime, idleCheck, () => {
      const millis = lastScan()?.nextDueAt ?? NOW
      return millis > awaitsDeclinedUntil(model) ? millis : NOW
    })
    return addIdleCheck(runtime.tenant, idleCheck, (run) => {
      // The timers of a process that was frozen can have stood still.
      if ((lastScan()?.nextDueAt ?? Infinity) <= clock.currentTimeMillisUnsafe()) this.#wakeup.openUnsafe()
      return dueCheck(run)
    })
  }
}
