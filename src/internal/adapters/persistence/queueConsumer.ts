/**
 * Claims the jobs of a persisted queue for the fibers that wait in `take` (the takers), and renews their leases.
 *
 * Owner: the queue store, which retains a consumer while it has takers and for a short time afterwards.
 *
 * 1. One loop claims for all takers, in one transaction and at most one job for each. Takers get jobs in the order of
 *    their arrival. A failure of the store is logged and retried, and does not reach them.
 * 2. Every claimed job is settled once. If its taker has left, the job is released without counting the attempt.
 * 3. A lease is renewed until its job is settled. A taker that loses its lease is not interrupted, as in Effect's stores,
 *    and its outcome is discarded.
 * 4. A closing consumer waits for its claim and its settlements, but only for a limited time if the store does not respond.
 */
import * as Cause from "effect/Cause"
import * as Deferred from "effect/Deferred"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Latch from "effect/Latch"
import { isDeadLetterCause, PersistedQueueError } from "effect/persistence/PersistedQueue"
import * as Schedule from "effect/Schedule"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../BackendError.ts"
import type { Tenant } from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { formatCause } from "../../base/diagnostics/formatError.ts"
import { forkScopedClean } from "../../base/runtime/asyncContext.ts"
import { backgroundLoop, cappedBackoff } from "../../base/runtime/backgroundLoop.ts"
import { monotonicTimeMillis } from "../../base/runtime/clock.ts"
import { WaitGroup } from "../../base/runtime/waitGroup.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { awaitClaimable, claimJobs, type ClaimResult, transactClaim } from "../../jobs/claim/claim.ts"
import type { InvalidData } from "../../jobs/definition/errors.ts"
import { type JobTypeModel, MAX_TIME_MILLIS, withJobScope } from "../../jobs/definition/model.ts"
import { findRetryError, requestedDelayMillis } from "../../jobs/definition/retryErrors.ts"
import { startMaintenance } from "../../jobs/maintenance/rescuer.ts"
import { acquireTypeRuntime, type JobTypeRuntime } from "../../jobs/maintenance/typeRuntime.ts"
import * as Operations from "../../jobs/operations/operations.ts"
import { loadLeased } from "../../jobs/storage/indexes.ts"
import { failAttempt } from "../../jobs/storage/stateMachine.ts"
import { checkWorker, dueOfWorker } from "../../jobs/worker/idleCheck.ts"
import { type LeasedJob, LeaseManager, makeLeasedJob } from "../../jobs/worker/leases.ts"
import { addIdleCheck, NOW } from "../../store/tenant/idleChecks.ts"
import { withTenantScope } from "../../store/tenant/lifetime.ts"
import { isConflict, isStoreFailure } from "../../store/transaction/failures.ts"
import { transact } from "../../store/transaction/retryLoop.ts"
import { awaitStoreDuringShutdown, completeWrite } from "../../store/transaction/storeWaits.ts"

/** Maximum number of jobs that one transaction claims. */
const MAX_CLAIMS = 100

/** The retries of a settlement during an outage. When they end, the job's lease expires. */
const SETTLE_RETRY = Schedule.upTo(cappedBackoff("100 millis", "5 seconds"), { duration: "2 minutes" })

type RetryDelay = (attempts: number) => Effect.Effect<Duration.Duration>

/** A transaction effect that ends a job attempt. */
type Settlement = Effect.Effect<unknown, Operations.LeaseError | InvalidData, Transaction>

interface Taken {
  readonly leased: LeasedJob
  readonly addedAt: number
}

interface Taker {
  readonly result: Deferred.Deferred<Taken, PersistedQueueError>
  /** Set before `result` completes, so that an interrupted taker knows whether it has a job. */
  leased: LeasedJob | undefined
}

/** Fails an attempt. Without a delay, the job is dead. */
const fail = (model: JobTypeModel, { job, token }: LeasedJob, error: string, delay?: Duration.Duration): Settlement =>
  withJobScope(model, (jobScope) => {
    const { timeMillis } = jobScope.tx
    const retryAt = delay && Math.min(MAX_TIME_MILLIS, Math.ceil(timeMillis + Math.max(0, Duration.toMillis(delay))))
    return Effect.flatMap(
      loadLeased(jobScope, job.id, token),
      (row) => failAttempt(jobScope, job.id, row, { error, retryAt })
    )
  })

/** Returns the settlement for the exit of a taker's scope. */
const settlementFor = (
  model: JobTypeModel,
  leased: LeasedJob,
  exit: Exit.Exit<unknown, unknown>,
  retryDelay: RetryDelay
): Effect.Effect<Settlement> => {
  if (Exit.isSuccess(exit)) return Effect.succeed(Operations.finish(model, leased.job))
  if (isDeadLetterCause(exit.cause)) {
    return Effect.succeed(fail(model, leased, "the element cannot be decoded with the schema of its queue"))
  }
  if (Cause.hasInterruptsOnly(exit.cause)) return Effect.succeed(Operations.release(model, leased.job))
  const error = formatCause(exit.cause)
  const request = findRetryError(exit.cause)
  if (leased.job.attempt >= model.maxAttempts || request?._tag === "PermanentFailure") {
    return Effect.succeed(fail(model, leased, error))
  }
  const requested = request && requestedDelayMillis(request)
  if (requested !== undefined) return Effect.succeed(fail(model, leased, error, Duration.millis(requested)))
  return Effect.matchCause(Effect.suspend(() => retryDelay(leased.job.attempt)), {
    onSuccess: (delay) => fail(model, leased, error, delay),
    onFailure: (cause) => fail(model, leased, `the retry schedule failed: ${formatCause(cause)}\n${error}`)
  })
}

export class QueueConsumer {
  readonly #runtime: JobTypeRuntime
  readonly #model: JobTypeModel
  readonly #leases: LeaseManager
  readonly #takers = new Set<Taker>()
  readonly #hasTakers = Latch.makeUnsafe(false)
  /** The claims and settlements in progress, for which a closing consumer waits. */
  readonly #writes = new WaitGroup()
  /** The latest claim, if it found no further jobs. */
  #lastScan: Pick<ClaimResult, "nextDueAt" | "observed" | "watch"> | undefined
  #isClosed = false

  private constructor(runtime: JobTypeRuntime, model: JobTypeModel) {
    this.#runtime = runtime
    this.#model = model
    this.#leases = new LeaseManager(runtime, model, {
      onLost: (leased) => this.#leases.delete(leased),
      onHeartbeat: () => {}
    })
  }

  /** Starts a consumer that runs until the scope or the tenant layer closes. */
  static start(model: JobTypeModel): Effect.Effect<QueueConsumer, never, Tenant | Scope.Scope> {
    return Effect.flatMap(acquireTypeRuntime(model), (runtime) => {
      const consumer = new QueueConsumer(runtime, model)
      return Effect.as(withTenantScope(runtime.tenant, Effect.gen(() => consumer.#start())), consumer)
    })
  }

  /** Waits for a job, and settles it when the scope closes. */
  take(retryDelay: RetryDelay): Effect.Effect<Taken, PersistedQueueError, Scope.Scope> {
    return Effect.uninterruptibleMask((restore) => {
      if (this.#isClosed) return Effect.fail(this.#closedError)
      const settle = (leased: LeasedJob, exit: Exit.Exit<unknown, unknown>) =>
        completeWrite(
          this.#runtime.tenant.backend,
          this.#settle(leased, settlementFor(this.#model, leased, exit, retryDelay)),
          restore
        )
      const taker: Taker = { result: Deferred.makeUnsafe(), leased: undefined }
      this.#takers.add(taker)
      this.#hasTakers.openUnsafe()
      const wait = Effect.onInterrupt(restore(Deferred.await(taker.result)), () => {
        this.#removeTaker(taker)
        return taker.leased === undefined ? Effect.void : settle(taker.leased, Exit.interrupt())
      })
      return Effect.tap(wait, ({ leased }) => Effect.addFinalizer((exit) => settle(leased, exit)))
    })
  }

  // --- internal ---

  *#start(): Effect.fn.Return<void, never, Scope.Scope> {
    const runtime = this.#runtime
    const check = checkWorker(runtime, () => ({ leased: this.#leases.jobs, lastScan: this.#lastScan }))
    const claim = this.#writes.track(Effect.gen(() => this.#claim()))
    // The wait for further jobs is not tracked, so it does not delay a shutdown.
    const claimThenWait = Effect.flatMap(claim, (awaitNextJob) => awaitNextJob)
    const step = Effect.andThen(this.#hasTakers.await, claimThenWait)
    runtime.setDefaultModel(this.#model)
    yield* runtime.registerWorker(this.#model)
    yield* startMaintenance(runtime)
    const idleCheck = Effect.suspend(() => this.#takers.size + this.#leases.size === 0 ? Effect.succeed([]) : check)
    const dueMillis = () => {
      if (this.#takers.size === 0) return Infinity
      return this.#lastScan?.nextDueAt ?? NOW
    }
    yield* addIdleCheck(runtime.tenant, idleCheck, dueOfWorker(runtime, idleCheck, dueMillis))
    yield* forkScopedClean(this.#leases.heartbeatLoop)
    yield* forkScopedClean(backgroundLoop(this.#leases.retryOptions("claiming jobs"), step))
    // Finalizers run in reverse order, so the loops are still running during this one.
    yield* Effect.addFinalizer(() => {
      this.#isClosed = true
      for (const taker of this.#takers) {
        this.#removeTaker(taker)
        Deferred.doneUnsafe(taker.result, Exit.fail(this.#closedError))
      }
      return awaitStoreDuringShutdown(runtime.tenant.backend, this.#writes.idle)
    })
  }

  get #closedError(): PersistedQueueError {
    const cause = this.#runtime.tenant.recovery.finalError
    const problem = cause?.message ?? "the layer has closed"
    return new PersistedQueueError({ message: `${formatElement(this.#model.type)}: take failed: ${problem}`, cause })
  }

  #removeTaker(taker: Taker): void {
    this.#takers.delete(taker)
    if (this.#takers.size === 0) this.#hasTakers.closeUnsafe()
  }

  /** Claims jobs and gives them to the takers. Returns the effect to wait for before the next claim. */
  *#claim(): Effect.fn.Return<Effect.Effect<void>, BackendError> {
    const runtime = this.#runtime
    const model = this.#model
    const request = { limit: Math.min(MAX_CLAIMS, this.#takers.size), maxScheduledTime: undefined }
    if (request.limit === 0) return Effect.void
    this.#lastScan = undefined
    const startMillis = yield* monotonicTimeMillis
    const result = yield* transactClaim(runtime, (tx, attempt) => claimJobs(runtime, model, tx, request, attempt))
    this.#leases.setTimeout(result.leaseTimeoutMillis, yield* monotonicTimeMillis)
    const settlements: Array<Effect.Effect<void>> = []
    for (const claimed of result.jobs) {
      const { job, row } = claimed
      const leased = makeLeasedJob(claimed, startMillis, startMillis)
      const [taker] = this.#takers
      this.#leases.add(leased)
      if (taker === undefined) {
        settlements.push(this.#settle(leased, Effect.succeed(Operations.release(model, job))))
      } else if (job.attempt > model.maxAttempts) {
        const error = `the element has already used the ${model.maxAttempts} attempts of its queue`
        settlements.push(this.#settle(leased, Effect.succeed(fail(model, leased, error))))
      } else {
        this.#removeTaker(taker)
        taker.leased = leased
        Deferred.doneUnsafe(taker.result, Exit.succeed({ leased, addedAt: row.addedAt }))
      }
    }
    yield* Effect.all(settlements, { concurrency: "unbounded", discard: true })
    if (result.hasMore) return Effect.void
    this.#lastScan = { nextDueAt: result.nextDueAt, observed: result.observed, watch: result.watch }
    return awaitClaimable(result)
  }

  /** Commits a settlement and ends the renewal of the lease. The fencing token makes a repeated commit harmless. */
  #settle(leased: LeasedJob, settlement: Effect.Effect<Settlement>): Effect.Effect<void> {
    const { id, type } = leased.job
    const commit = Effect.flatMap(settlement, (body) =>
      Effect.retry(transact(this.#runtime.tenant, body), {
        schedule: SETTLE_RETRY,
        while: (error) => !this.#isClosed && (isStoreFailure(error) || isConflict(error))
      }))
    const logged = Effect.catch(commit, (error) =>
      logWarning(
        `jobs of type ${formatElement(type)}: the outcome of job ${formatElement(id)} was not recorded, ` +
          "so its element may be delivered again",
        error
      ))
    return this.#writes.track(Effect.ensuring(Effect.asVoid(logged), Effect.sync(() => this.#leases.delete(leased))))
  }
}
