/**
 * The policy for missed occurrences and wrong clocks, which repeating timers and job schedules share. An _occurrence_
 * is a time at which one of them is due. If an hourly timer has not run for a day, it fires at most once, and not 24
 * times.
 */
import { latestOccurrence, type RecurrenceRule } from "./occurrences.ts"

/**
 * What to do with the occurrences of a repeating timer or a job schedule that passed while no process ran it.
 *
 * - `"latest"`, the default, runs the latest occurrence.
 * - `"skip"` runs the latest occurrence only if it is at most a minute late.
 *
 * @since 0.1.0
 * @category models
 */
export type MissedPolicy = "latest" | "skip"

/**
 * Delay in milliseconds after which an occurrence counts as missed. It is longer than a process restart takes, and
 * shorter than the interval of most schedules.
 */
export const MAX_LATENESS_MILLIS = 60_000

/** Maximum clock skew between processes that is considered normal. */
export const MAX_CLOCK_SKEW_MILLIS = 60_000

/**
 * Returns the latest occurrence that is due, and whether the policy runs it. Returns `undefined` if no occurrence after
 * `afterMillis` is due.
 */
export const latestDue = (
  rule: RecurrenceRule,
  missed: MissedPolicy,
  afterMillis: number,
  nowMillis: number
): { readonly millis: number; readonly shouldRun: boolean } | undefined => {
  const millis = latestOccurrence(rule, nowMillis, Math.max(1_000, nowMillis - afterMillis))
  return millis === undefined || millis <= afterMillis
    ? undefined
    : { millis, shouldRun: missed === "latest" || nowMillis - millis <= MAX_LATENESS_MILLIS }
}

/**
 * Returns whether a stored next occurrence is further in the future than the rule and normal clock skew can explain. If
 * so, either the writer's clock or the local clock is wrong, and the timer or schedule restarts from the local time.
 */
export const exceedsClockSkew = ({ next }: RecurrenceRule, storedMillis: number, nowMillis: number): boolean => {
  const furthest = next(nowMillis + MAX_CLOCK_SKEW_MILLIS)
  return furthest === undefined || storedMillis > furthest
}
