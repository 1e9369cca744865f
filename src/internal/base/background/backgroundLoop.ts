/**
 * The loop that runs all background work, and its retry policy.
 *
 * Owner: the fiber that runs the loop. The loop ends only when that fiber is interrupted.
 *
 * 1. A typed failure of a step, such as a store error, is logged as a warning. Any other failure is reported as an
 *    internal error. In both cases the step is retried. One of `finalErrors` is not logged again.
 * 2. Every retry is delayed, so a step that always fails does not occupy a core. A success resets the backoff.
 */
import * as Cause from "effect/Cause"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type * as Latch from "effect/Latch"
import * as Random from "effect/Random"
import * as Schedule from "effect/Schedule"
import { sharedValue } from "../platform/acrossCopies.ts"
import { CurrentWorkClass, type SharedClass } from "../scheduling/workClass.ts"
import { type InternalErrorSource, reportInternalError } from "../telemetry/defects.ts"
import { logWarning } from "../telemetry/logging.ts"

/**
 * Shortens the delay of a retry by up to half, so that work that has failed together does not retry together. `random` is
 * between 0 and 1. The delay never grows, so a cap holds, and a test that advances its clock by `millis` sees the retry.
 */
export const applyJitter = (millis: number, random: number): number => Math.ceil(millis * (1 - random / 2))

/** `applyJitter` with the fiber's `Random`, which a simulation seeds. */
export const jitteredMillis = (millis: number): Effect.Effect<number> =>
  Effect.map(Random.next, (random) => applyJitter(millis, random))

export const sleepWithJitter = (millis: number): Effect.Effect<void> =>
  Effect.flatMap(jitteredMillis(millis), Effect.sleep)

/** Intervals that double from `base` up to `max`, without end. */
export const doublingIntervals = (base: Duration.Input, max: Duration.Input): Schedule.Schedule<unknown, unknown> =>
  Schedule.min([Schedule.exponential(base), Schedule.spaced(max)])

/** The delays of retries: `doublingIntervals` with jitter. Without `max`, they do not grow. */
export const cappedBackoff = (base: Duration.Input, max = base): Schedule.Schedule<unknown, unknown> =>
  Schedule.modifyDelay(doublingIntervals(base, max), ({ duration }) => jitteredMillis(Duration.toMillis(duration)))

const MAX_RETRY_MILLIS = 1_000

const DEFAULT_RETRY = cappedBackoff(100, MAX_RETRY_MILLIS)

export interface RetryOptions {
  readonly component: InternalErrorSource
  /** The subject of the log line "<name> failed and will be retried". */
  readonly name: string
  /** The delays between consecutive failures. Default: exponential from 100 ms, capped at one second. */
  readonly retry?: Schedule.Schedule<unknown, unknown> | undefined
}

/** Returns an effect that sleeps for the schedule's next delay each time it runs, even if the schedule has ended. */
const makeDelay = (schedule: Schedule.Schedule<unknown, unknown>): Effect.Effect<Effect.Effect<unknown>> =>
  Effect.map(
    Schedule.toStepWithSleep(schedule),
    (step) => Effect.catchCause(Effect.suspend(() => step(undefined)), () => sleepWithJitter(MAX_RETRY_MILLIS))
  )

/** The errors that loops do not log, because their source logs them and then interrupts those loops. */
export const finalErrors = sharedValue("finalErrors", () => new WeakSet<object>())

const report = ({ component, name }: RetryOptions, cause: Cause.Cause<unknown>): Effect.Effect<void> => {
  const hasDefect = Cause.hasDies(cause)
  if (!hasDefect && finalErrors.has(Cause.squash(cause) as object)) return Effect.void
  if (!hasDefect && Cause.hasFails(cause)) return logWarning(`${name} failed and will be retried`, cause)
  return reportInternalError(component, `${name} failed unexpectedly and will be retried`, cause)
}

/** Runs `effect` until it succeeds, and reports each failure. */
export const retryUntilSuccess = <A, E, R>(
  options: RetryOptions,
  effect: Effect.Effect<A, E, R>
): Effect.Effect<A, never, R> => {
  const retry = (cause: Cause.Cause<E>, delay: Effect.Effect<unknown>): Effect.Effect<A, never, R> =>
    Effect.andThen(
      Effect.andThen(report(options, cause), delay),
      Effect.catchCause(effect, (next) => retry(next, delay))
    )
  return Effect.catchCause(
    effect,
    (cause) => Effect.flatMap(makeDelay(options.retry ?? DEFAULT_RETRY), (delay) => retry(cause, delay))
  )
}

/**
 * Repeats `step`, which must itself wait for work, until the fiber is interrupted. The loop is interruptible even if it
 * is forked during acquisition. Its work is in the class `background`, unless the options name another.
 */
export const backgroundLoop = <E, R>(
  options: RetryOptions & { readonly workClass?: SharedClass | undefined },
  step: Effect.Effect<unknown, E, R>
): Effect.Effect<never, never, R> =>
  Effect.forever(retryUntilSuccess(options, step)).pipe(
    Effect.provideService(CurrentWorkClass, options.workClass ?? "background"),
    Effect.interruptible
  )

/**
 * Returns a step that waits until `request` is open, closes it and runs `work`. Requests that arrive during the work
 * are combined into one further run. If the work does not succeed, the request stays open.
 */
export const whenRequested = <A, E, R>(request: Latch.Latch, work: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Effect.gen(function*() {
    yield* request.await
    return yield* request.close.pipe(Effect.andThen(work), Effect.onError(() => request.open))
  })
