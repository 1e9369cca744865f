/**
 * Gives the jobs of a persisted queue to the fibers that wait in `take` (the takers), using the loop of a job worker.
 *
 * To _claim_ a job is to take it with a lease. To _settle_ it is to store its outcome: finished, failed, or _released_
 * back to the queue. The tenant's `gate` is closed while an operator has paused the tenant.
 *
 * It is no worker itself, because it cannot interrupt a taker. A worker gives a job up when its lease is overdue or its layer
 * closes. Here, that would deliver the element again while its taker is still running.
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
import * as Clock from "effect/Clock"
import * as Deferred from "effect/Deferred"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Latch from "effect/Latch"
import { isDeadLetterCause, PersistedQueueError } from "effect/persistence/PersistedQueue"
import * as Redacted from "effect/Redacted"
import type * as Scope from "effect/Scope"
import type { Tenant } from "../../../Tenant.ts"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { formatCause } from "../../base/diagnostics/formatError.ts"
import { hideQuotedSecrets } from "../../base/redaction/quotedSecrets.ts"
import { WaitGroup } from "../../base/runtime/waitGroup.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { type JobTypeModel, withJobScope } from "../../jobs/definition/model.ts"
import { findRetryError, minimumDelayMillis } from "../../jobs/definition/retryErrors.ts"
import { formatJobs } from "../../jobs/definition/typeNames.ts"
import { acquireTypeRuntime, type JobTypeRuntime } from "../../jobs/maintenance/typeRuntime.ts"
import { isIgnoredFailure } from "../../jobs/storage/failureEvents.ts"
import { ClaimLoop, MAX_CLAIMS_PER_ITERATION } from "../../jobs/worker/claimLoop.ts"
import { completeJobs, type HandlerOutcome } from "../../jobs/worker/completer.ts"
import type { LeasedJob } from "../../jobs/worker/leases.ts"
import { withTenantScope } from "../../store/tenant/lifetime.ts"
import type { WorkGate } from "../../store/tenant/workGate.ts"
import { transact } from "../../store/transaction/retries/retryLoop.ts"
import { awaitStoreDuringShutdown, completeWrite } from "../../store/transaction/time/storeWaits.ts"

/** Time for which a taker waits for its outcome to be recorded during an outage. The loop keeps trying afterwards. */
const SETTLE_TIMEOUT_MILLIS = 120_000

type RetryDelay = (attempts: number) => Effect.Effect<Duration.Duration>

interface Taker {
  readonly result: Deferred.Deferred<LeasedJob, PersistedQueueError>
  /** Set before `result` completes, so that an interrupted taker knows whether it has a job. */
  leased: LeasedJob | undefined
}

const RELEASE: HandlerOutcome = { _tag: "Release" }

/** Fails an attempt. Without a delay, the job is dead: it is not tried again. */
const fail = (message: string, delayMillis?: number, isIgnored = false): HandlerOutcome => ({
  _tag: "FailDecided",
  message,
  delayMillis,
  isIgnored
})

/** Returns the outcome for the exit of a taker's scope. */
const outcomeOf = (
  gate: WorkGate,
  model: JobTypeModel,
  { job }: LeasedJob,
  exit: Exit.Exit<unknown, unknown>,
  retryDelay: RetryDelay
): Effect.Effect<HandlerOutcome> => {
  if (Exit.isSuccess(exit)) return Effect.succeed({ _tag: "Finish", data: undefined })
  if (isDeadLetterCause(exit.cause)) {
    return Effect.succeed(fail("the element cannot be decoded with the schema of its queue"))
  }
  if (Cause.hasInterruptsOnly(exit.cause)) return Effect.succeed(RELEASE)
  // The store does not get the element's schema, so any part of the element can be a secret.
  const secrets = Redacted.make((job.data as { readonly element?: unknown }).element)
  const error = formatCause(hideQuotedSecrets(exit.cause, secrets, "all"))
  const request = findRetryError(exit.cause)
  // While the tenant is paused, a taker's calls fail, which must not use an attempt. The gate decides, because the
  // taker may have replaced that error with its own.
  if (request === undefined && !gate.isOpen) return Effect.succeed(RELEASE)
  if (job.attempt >= model.maxAttempts || request?._tag === "PermanentFailure") {
    return Effect.succeed(fail(error, undefined, isIgnoredFailure(exit.cause)))
  }
  return Effect.matchCause(Effect.suspend(() => retryDelay(job.attempt)), {
    onSuccess: (delay) => fail(error, Math.max(minimumDelayMillis(exit.cause), Duration.toMillis(delay))),
    onFailure: (cause) => fail(`the retry schedule failed: ${formatCause(cause)}\n${error}`)
  })
}

export class QueueConsumer {
  readonly #runtime: JobTypeRuntime
  readonly #model: JobTypeModel
  readonly #loop: ClaimLoop
  readonly #takers = new Set<Taker>()
  /** The settlements in progress, for which a closing consumer waits. */
  readonly #settlements = new WaitGroup()
  /** Opens when a closing consumer has stopped waiting, after which the loop writes nothing. */
  readonly #stopped = Latch.makeUnsafe(false)
  #isClosed = false

  private constructor(runtime: JobTypeRuntime, model: JobTypeModel, clock: Clock.Clock) {
    this.#runtime = runtime
    this.#model = model
    this.#loop = new ClaimLoop({
      runtime,
      model,
      clock,
      wantsJobs: () => this.#takers.size > 0,
      busySlots: () => this.#loop.leases.size,
      makeRequest: () => {
        const limit = Math.min(MAX_CLAIMS_PER_ITERATION, this.#takers.size)
        // The jobs must not share leases, because a taker completes its job even after the loop has removed it.
        return limit === 0 ? "full" : { limit, maxScheduledTime: undefined }
      },
      onClaimed: (jobs) => jobs.forEach((leased) => this.#deliver(leased)),
      onLost: (leased) => this.#loop.remove(leased)
    })
  }

  /** Starts a consumer that runs until the scope or the tenant layer closes. */
  static start(model: JobTypeModel): Effect.Effect<QueueConsumer, never, Tenant | Scope.Scope> {
    return Effect.flatMap(Effect.zip(acquireTypeRuntime(model), Clock.Clock), ([runtime, clock]) => {
      const consumer = new QueueConsumer(runtime, model, clock)
      return Effect.as(withTenantScope(runtime.tenant, Effect.gen(() => consumer.#start())), consumer)
    })
  }

  /** Waits for a job, and settles it when the scope closes. */
  take(retryDelay: RetryDelay): Effect.Effect<LeasedJob, PersistedQueueError, Scope.Scope> {
    return Effect.uninterruptibleMask((restore) => {
      if (this.#isClosed) return Effect.fail(this.#closedError)
      const settle = (leased: LeasedJob, exit: Exit.Exit<unknown, unknown>) =>
        completeWrite(
          this.#runtime.tenant.backend,
          this.#settle(leased, outcomeOf(this.#runtime.tenant.gate, this.#model, leased, exit, retryDelay)),
          restore
        )
      const taker: Taker = { result: Deferred.makeUnsafe(), leased: undefined }
      this.#takers.add(taker)
      if (this.#takers.size === 1 && !this.#loop.isDrained) this.#loop.wake()
      const wait = Effect.onInterrupt(restore(Deferred.await(taker.result)), () => {
        this.#takers.delete(taker)
        return taker.leased === undefined ? Effect.void : settle(taker.leased, Exit.interrupt())
      })
      return Effect.tap(wait, (leased) => Effect.addFinalizer((exit) => settle(leased, exit)))
    })
  }

  // --- internal ---

  *#start(): Effect.fn.Return<void, never, Scope.Scope> {
    const runtime = this.#runtime
    runtime.setDefaultModel(this.#model)
    yield* this.#loop.start()
    // Finalizers run in reverse order, so the loops are still running during this one.
    yield* Effect.addFinalizer(() => {
      this.#isClosed = true
      for (const taker of this.#takers) {
        this.#takers.delete(taker)
        Deferred.doneUnsafe(taker.result, Exit.fail(this.#closedError))
      }
      const idle = Effect.andThen(this.#loop.awaitIteration, this.#settlements.idle)
      return Effect.andThen(awaitStoreDuringShutdown(runtime.tenant.backend, idle), this.#stopped.open)
    })
  }

  get #closedError(): PersistedQueueError {
    const cause = this.#runtime.tenant.recovery.finalError
    const problem = cause?.message ?? "the layer has closed"
    return new PersistedQueueError({ message: `${formatElement(this.#model.type)}: take failed: ${problem}`, cause })
  }

  /** Gives a claimed job to the taker that has waited longest. */
  #deliver(leased: LeasedJob): void {
    const { maxAttempts } = this.#model
    const [taker] = this.#takers
    this.#loop.leases.add(leased)
    if (taker === undefined) return this.#settleUntaken(leased, RELEASE)
    if (leased.job.attempt > maxAttempts) {
      return this.#settleUntaken(leased, fail(`the element has already used the ${maxAttempts} attempts of its queue`))
    }
    this.#takers.delete(taker)
    taker.leased = leased
    Deferred.doneUnsafe(taker.result, Exit.succeed(leased))
  }

  #settleUntaken(leased: LeasedJob, outcome: HandlerOutcome): void {
    this.#settlements.enter()
    this.#loop.complete({ leased, outcome, onSettled: () => this.#settlements.leave() })
  }

  /** Waits until a taker's outcome is durable, or logs that it is not. */
  #settle(leased: LeasedJob, decide: Effect.Effect<HandlerOutcome>): Effect.Effect<void> {
    const { id, type } = leased.job
    return this.#settlements.track(Effect.gen({ self: this }, function*() {
      const outcome = yield* decide
      if (yield* this.#isClosed ? this.#recordAlone(leased, outcome) : this.#record(leased, outcome)) return
      yield* logWarning(
        `${formatJobs(type)}: the outcome of job ${formatElement(id)} was not recorded, ` +
          "because its lease was lost or the store has failed. Its element may be delivered again"
      )
    }))
  }

  /** Returns whether the loop has recorded an outcome. */
  #record(leased: LeasedJob, outcome: HandlerOutcome): Effect.Effect<boolean> {
    return Effect.raceFirst(
      Effect.callback<boolean>((resume) =>
        this.#loop.complete({ leased, outcome, onSettled: (wasRecorded) => resume(Effect.succeed(wasRecorded)) })
      ),
      Effect.as(Effect.timeoutOption(this.#stopped.await, SETTLE_TIMEOUT_MILLIS), false)
    )
  }

  /** Like `#record`, for a taker that outlives the loop. Its lease is valid until it expires. */
  #recordAlone(leased: LeasedJob, outcome: HandlerOutcome): Effect.Effect<boolean> {
    const complete = withJobScope(this.#model, (jobScope) => completeJobs(jobScope, [{ leased, outcome }]))
    return Effect.match(transact(this.#runtime.tenant, complete), {
      onSuccess: (skipped) => skipped.length === 0,
      onFailure: () => false
    })
  }
}
