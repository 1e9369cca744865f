/**
 * Decides whether and when a failed job runs again.
 *
 * The state of a `Schedule` is in a closure, and cannot be stored. Any process rebuilds it by replaying one step for
 * each earlier failure, with the time and the error from the job's history. The schedule then decides as it would in
 * `Effect.retry`.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as References from "effect/References"
import * as Result from "effect/Result"
import * as Schedule from "effect/Schedule"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { packValue, unpackValue } from "../../base/encoding/codec.ts"
import { logError, logWarning } from "../../base/telemetry/logging.ts"
import { type ErrorSnapshot, restoreSnapshot, takeSnapshot } from "./errorSnapshots.ts"
import { decodeHistory, encodeHistory, estimateFailure, type Failure } from "./failureHistory.ts"
import { DEFAULT_RETRY, elementToMapKey, type JobTypeModel, MAX_TIME_MILLIS } from "./model.ts"
import { findRetryError, minimumDelayMillis } from "./retryErrors.ts"
import { formatJobs } from "./typeNames.ts"

/**
 * Maximum number of steps of a replay. After that many attempts, a schedule still gets the current time, but its count
 * of attempts no longer grows.
 */
const MAX_STEPS = 10_000

/** The default schedule depends only on the number of attempts, and has reached its longest delay after this many. */
const DEFAULT_RETRY_STEPS = 10

/** The age of a transaction at which it stops waiting for schedules, in milliseconds. It must commit within five seconds. */
const MAX_WAIT_MILLIS = 2_000

/**
 * Number of lease expiries in a row that a job survives even if its retry schedule has ended. A crash ends the leases
 * of all jobs in the process. Only after this many does a job run alone, so that the next crash is likely its own
 * fault.
 */
export const TOLERATED_EXPIRIES = 4

/** Ends the error of a job or a workflow that has reached `maxLostRuns`. */
export const LOST_RUN_CAUSES = "may crash its process, or block the event loop for longer than leaseTimeout"

/** The fields of a job's row on which its retries depend. `attempts` includes the attempt that has failed. */
interface Attempts {
  readonly attempts: number
  readonly failures: Uint8Array | undefined
}

export interface Retry {
  readonly delayMillis: number
  /** The job's new history. */
  readonly failures: Uint8Array | undefined
}

/**
 * Returns the failures to replay before the last one of `history`. If there are too many for `maxSteps`, it returns the
 * first ones and the most recent: with 4 steps and 9 failures, those of the attempts 1, 2 and 8.
 */
const earlierFailures = (history: ReadonlyArray<Failure>, maxSteps: number): ReadonlyArray<Failure> => {
  const { attempt: latest } = history.at(-1)!
  const count = Math.min(latest, maxSteps) - 1
  let next = 0
  return Array.from({ length: count }, (_, i) => {
    const attempt = i === count - 1 ? latest - 1 : i + 1
    while (history[next]!.attempt < attempt) next++
    return estimateFailure(attempt, history[next - 1], history[next]!)
  })
}

/** Returns the delay in milliseconds after the last failure of `history`, whose error is `error`. Fails if the schedule has ended. */
const replay = Effect.fnUntraced(function*(model: JobTypeModel, history: ReadonlyArray<Failure>, error: unknown) {
  const latest = history.at(-1)!
  const earlier = earlierFailures(history, model.retry === DEFAULT_RETRY ? DEFAULT_RETRY_STEPS : MAX_STEPS)
  const restore = (packed: string) => {
    const snapshot = Result.getOrThrow(unpackValue(Bytes.fromLatin1(packed))) as ErrorSnapshot
    return restoreSnapshot(elementToMapKey(model.type), snapshot)
  }
  const errors = new Map(history.map(({ error: packed }) => [
    packed,
    packed === latest.error ? error : tryOr(() => restore(packed), error)
  ]))
  const replayEarlier = <E>(run: (failure: Failure) => Effect.Effect<unknown, E>) =>
    // A schedule that logs has already logged these steps.
    Effect.provideService(Effect.forEach(earlier, run, { discard: true }), References.MinimumLogLevel, "None")
  let step = yield* Schedule.toStep(model.retry)
  const exit = yield* Effect.exit(replayEarlier((failure) => step(failure.millis, errors.get(failure.error))))
  // These steps succeeded originally, or the job would be dead. So the schedule has changed, or it reads a field that
  // the stored copies of the errors lack. The current error then stands in for them.
  if (Exit.isFailure(exit)) {
    step = yield* Schedule.toStep(model.retry)
    yield* replayEarlier(({ millis }) => Effect.exit(Effect.suspend(() => step(millis, error))))
  }
  return Duration.toMillis((yield* step(latest.millis, error))[1])
})

/**
 * Like `replay`, but lets the default schedule decide if the job's own keeps the transaction waiting. That transaction could
 * never commit, and the worker would stand still. `nowMillis` is its start.
 */
const replayInTime = (model: JobTypeModel, history: ReadonlyArray<Failure>, error: unknown, nowMillis: number) => {
  if (model.retry === DEFAULT_RETRY) return replay(model, history, error)
  const problem = "the retry Schedule has not answered in time, so the default delay applies. The Schedule runs in " +
    "a transaction, so it must be fast. Compute a slow delay in the handler, and fail with RetryAfter to set it"
  // Without yields, the time limit cannot cut off a schedule that only computes.
  const decide = Effect.provideService(replay(model, history, error), References.PreventSchedulerYield, true)
  return Effect.flatMap(Clock.currentTimeMillis, (millis) =>
    Effect.timeoutOrElse(decide, {
      duration: Math.min(MAX_WAIT_MILLIS, Math.max(0, nowMillis + MAX_WAIT_MILLIS - millis)),
      orElse: () =>
        Effect.andThen(
          logWarning(`${formatJobs(model.type)}: ${problem}`),
          replay({ ...model, retry: DEFAULT_RETRY }, history, error)
        )
    }))
}

/**
 * Returns the retry after an attempt that has failed with `error`, or `undefined` if there is none: the error is permanent,
 * `maxAttempts` is reached, the schedule ends or dies, or the retry would be later than `MAX_TIME_MILLIS`.
 */
export const nextRetry = (
  model: JobTypeModel,
  { attempts, failures }: Attempts,
  nowMillis: number,
  error: unknown
): Effect.Effect<Retry | undefined> => {
  if (attempts >= model.maxAttempts || findRetryError(error)?._tag === "PermanentFailure") return Effect.undefined
  const hasHistory = model.retry !== DEFAULT_RETRY
  const pack = () => Bytes.toLatin1(packValue(takeSnapshot(elementToMapKey(model.type), error)))
  const snapshot = hasHistory ? tryOr(pack, "") : ""
  const history = [
    ...decodeHistory(failures).filter(({ attempt }) => attempt < attempts),
    { attempt: attempts, millis: nowMillis, error: snapshot }
  ]
  return Effect.matchCauseEffect(replayInTime(model, history, error, nowMillis), {
    onSuccess: (scheduled) => {
      const delayMillis = Math.max(minimumDelayMillis(error), Math.ceil(scheduled))
      return nowMillis + delayMillis <= MAX_TIME_MILLIS
        ? Effect.succeed({ delayMillis, failures: hasHistory ? encodeHistory(history) : failures })
        : Effect.undefined
    },
    onFailure: (cause) => {
      // A `Schedule` signals its end with a failure.
      if (!Cause.hasDies(cause)) return Effect.undefined
      const problem = "the retry Schedule threw a defect, so it allows no further retry of the job. " +
        "Fix the Schedule, and requeue the job if it is dead"
      return Effect.as(logError(`${formatJobs(model.type)}: ${problem}`, cause), undefined)
    }
  })
}

type RunCounts = { readonly attempts: number; readonly expiredLeases: number }

/** Returns how many more attempts a pending job gets if each of them loses its lease without progress. */
export const countRunsLeft = ({ maxAttempts, maxLostRuns }: JobTypeModel, row: RunCounts): number =>
  Math.min(maxAttempts - row.attempts, maxLostRuns - row.expiredLeases)

/** Returns whether a pending job would not be retried if it lost the lease of its next attempt. */
export const isLastAttempt = (model: JobTypeModel, row: RunCounts): boolean => countRunsLeft(model, row) <= 1
