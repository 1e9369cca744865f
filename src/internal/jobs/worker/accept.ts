/**
 * Implements `accept`, which claims one job for a caller that runs it without a worker, and waits if none is due. A
 * caller that is interrupted during the commit never gets its job, so the job is released instead of waiting for its
 * lease to expire.
 */
import * as Clock from "effect/Clock"
import type * as DateTime from "effect/DateTime"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Option from "effect/Option"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import type { Tenant } from "../../../Tenant.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { withFinalizer } from "../../base/runtime/withFinalizer.ts"
import { monotonicTimeMillis } from "../../base/time/clock.ts"
import { declareFields } from "../../store/fields/newFields.ts"
import { guardOperation } from "../../store/transaction/guards/operationGuard.ts"
import { transact } from "../../store/transaction/retries/retryLoop.ts"
import { awaitInterruptedWrite, withinWait } from "../../store/transaction/time/storeWaits.ts"
import { awaitClaimable, claimJobs, type ClaimResult, transactClaim } from "../claim/claim.ts"
import type { InvalidOption } from "../definition/errors.ts"
import { applyRules, type JobTypeModel, requireOptions, WAIT_RULES } from "../definition/model.ts"
import { RegisteredWorkers } from "../definition/registries.ts"
import { startMaintenance } from "../maintenance/rescuer.ts"
import { ensureJobRetention } from "../maintenance/retention.ts"
import { acquireTypeRuntime, type JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { parseTimeOption, release } from "../operations/operations.ts"
import { getJobReceiver } from "../storage/dataFields.ts"
import type { Job } from "../storage/job.ts"
import { declareRetention } from "../storage/manifest.ts"

/**
 * Tries once to claim one job. If the caller is interrupted, a job that the commit claims is released in the
 * background, even if that commit ends after the interruption.
 */
const claimOne = (
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  maxScheduledTime: number | undefined
): Effect.Effect<ClaimResult, BackendError> =>
  withFinalizer((setFinalizer, { context }) => {
    const { tenant } = runtime
    let job: Job<any> | undefined
    let isInterrupted = false
    const startRelease = () =>
      isInterrupted && job !== undefined
        ? runForkClean(context)(Effect.ignore(transact(tenant, release(model, job))))
        : undefined
    setFinalizer((exit) => {
      isInterrupted = Exit.hasInterrupts(exit)
      const fiber = startRelease()
      return fiber &&
        Effect.flatMap(monotonicTimeMillis, (now) => awaitInterruptedWrite(tenant.backend, Fiber.await(fiber), now))
    })
    return transactClaim(
      runtime,
      (tx, attempt) =>
        Effect.flatMapEager(
          allReads([declareRetention(tx, model), declareFields(tx, getJobReceiver(model))]),
          () => claimJobs(runtime, model, tx, { limit: 1, maxScheduledTime }, attempt)
        ),
      ({ jobs }) => {
        job = jobs[0]?.job
        startRelease()
      }
    )
  })

/** Claims one job, waiting up to `timeoutMillis` for it. */
const acceptOne = Effect.fnUntraced(function*(
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  maxScheduledTime: number | undefined,
  timeoutMillis: number
): Effect.fn.Return<Option.Option<Job<any>>, BackendError> {
  const deadline = (yield* monotonicTimeMillis) + timeoutMillis
  for (;;) {
    const result = yield* withinWait(claimOne(runtime, model, maxScheduledTime), deadline, timeoutMillis)
    if (Option.isNone(result)) return Option.none()
    const { hasMore, jobs } = result.value
    if (jobs.length > 0) return Option.some(jobs[0]!.job)
    const remaining = deadline - (yield* monotonicTimeMillis)
    // A claim can stop before it reaches a due job, as after visiting many empty queues. It is then repeated even with
    // a timeout of zero, which rules out only waiting.
    if (hasMore && remaining > (timeoutMillis === 0 ? -TRANSACTION_LIMIT_MILLIS : 0)) continue
    if (remaining <= 0) return Option.none()
    const claimable = awaitClaimable(result.value)
    yield* remaining === Infinity ? claimable : Effect.timeoutOption(claimable, remaining)
  }
})

interface AcceptOptions {
  readonly maxScheduledTime?: DateTime.DateTime.Input | undefined
  readonly timeout?: Duration.Input | undefined
}

export const accept = (
  model: JobTypeModel,
  input: AcceptOptions | undefined
): Effect.Effect<Option.Option<Job<any>>, InvalidOption | BackendError, Tenant> =>
  Effect.gen(function*() {
    const runtime = yield* acquireTypeRuntime(model)
    const options = yield* requireOptions(model, ["maxScheduledTime", "timeout"], input)
    const now = yield* Clock.currentTimeMillis
    const maxScheduledTime = yield* parseTimeOption(model, "maxScheduledTime", options.maxScheduledTime, now)
    const { timeoutMillis } = yield* applyRules(model, WAIT_RULES, options)
    if (yield* RegisteredWorkers.addIfDryRun(runtime.tenant, model.type, model)) {
      return yield* Effect.delay(Effect.succeedNone, timeoutMillis)
    }
    runtime.setDefaultModel(model)
    yield* startMaintenance(runtime)
    ensureJobRetention(runtime.tenant)
    return yield* acceptOne(runtime, model, maxScheduledTime, timeoutMillis)
  }).pipe(Effect.scoped, (claim) => guardOperation("accept", claim))
