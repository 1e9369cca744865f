/** The options of a schedule and their validation. */
import type * as Cron from "effect/Cron"
import type * as Duration from "effect/Duration"
import * as Result from "effect/Result"
import { type CronExpression, parseCronExpression } from "../../recurrence/cronExpression.ts"
import { InvalidOption } from "../definition/errors.ts"
import {
  isPriority,
  type JobTypeModel,
  MAX_PRIORITY,
  parseDurationMillis,
  validateElement
} from "../definition/model.ts"

/** Default and maximum value of `missedLimit`. */
const DEFAULT_MISSED_LIMIT = 1_000
const MAX_MISSED_LIMIT = 10_000

const DEFAULT_CATCH_UP_WINDOW = "30 days"

/**
 * The options of `layerCron`.
 *
 * @since 0.1.0
 * @category models
 */
export interface CronOptions<A> {
  /**
   * The cron expression. It has five fields (minute, hour, day of the month, month, day of the week) or six (seconds
   * first), or is one of `@hourly`, `@daily`, `@midnight`, `@weekly`, `@monthly`, `@yearly` and `@annually`. A `Cron`
   * value is also accepted.
   */
  readonly cron: string | Cron.Cron
  /**
   * An IANA time zone, such as `"Europe/Berlin"`. The default is UTC. Cannot be combined with a `Cron` value, which has
   * its own time zone.
   */
  readonly timeZone?: string | undefined
  /**
   * The policy for a local time that occurs twice when daylight saving time ends: run at the `"earlier"` time (the
   * default), at the `"later"` time, or at `"both"`. An expression whose hour field starts with `*` always runs at both
   * times. Cannot be combined with a `Cron` value, which has its own policy.
   */
  readonly onDstOverlap?: Cron.DstOverlapPolicy | undefined
  /**
   * The policy for local times that are skipped when daylight saving time starts: `"run"` once when the clock jumps
   * (the default), or `"skip"` them. It applies only to expressions with specific hours.
   */
  readonly onDstGap?: "run" | "skip" | undefined
  /**
   * The policy for occurrences that passed while no process ran the schedule.
   *
   * - `"latest"`, the default, adds a job for the latest occurrence.
   * - `"skip"` adds a job for the latest occurrence only if it is less than a minute late.
   * - `"all"` adds a job for each occurrence, up to `missedLimit`.
   */
  readonly missed?: "skip" | "latest" | "all" | undefined
  /**
   * Maximum number of missed occurrences that get a job with `missed: "all"`. The latest ones are chosen. The default
   * is 1,000 and the maximum is 10,000.
   */
  readonly missedLimit?: number | undefined
  /**
   * If no process has run the schedule for longer than this, it restarts from the current time without catching up. The
   * default is 30 days. The window is never shorter than twice the interval between occurrences.
   */
  readonly catchUpWindow?: Duration.Input | undefined
  /**
   * The data of each job, or a function that computes it from the time of the occurrence in milliseconds since the
   * epoch. If the function throws or returns invalid data, the error is logged, that occurrence gets no job and the
   * schedule continues.
   */
  readonly data: A | ((occurrenceMillis: number) => A)
  /** The priority of each job, an integer from -100 to 100. The default is 0. */
  readonly priority?: number | undefined
}

export interface CronSchedule extends CronExpression {
  readonly name: string
  readonly missed: "skip" | "latest" | "all"
  readonly missedLimit: number
  readonly catchUpWindowMillis: number
  readonly priority: number
  readonly makeData: (occurrenceMillis: number) => unknown
}

/** An upper bound for occurrence times, used to check the size of the longest possible job id. */
const MAX_OCCURRENCE_MILLIS = Number.MAX_SAFE_INTEGER

const validateCronOptions = (
  model: JobTypeModel,
  name: string,
  options: CronOptions<any>
): readonly [string, string] | undefined => {
  const { data, missed = "latest", missedLimit = 1, priority = 0, catchUpWindow = DEFAULT_CATCH_UP_WINDOW } = options
  if (typeof name !== "string" || name.length === 0 || !name.isWellFormed()) {
    return ["name", "must be a non-empty string"]
  }
  const idProblem = validateElement([name, MAX_OCCURRENCE_MILLIS])
  if (idProblem !== undefined) return ["name", `cannot be part of a job id: ${idProblem}`]
  if (!["skip", "latest", "all"].includes(missed)) return ["missed", "must be \"skip\", \"latest\" or \"all\""]
  if (!Number.isInteger(missedLimit) || missedLimit < 1 || missedLimit > MAX_MISSED_LIMIT) {
    return ["missedLimit", `must be an integer from 1 to ${MAX_MISSED_LIMIT}`]
  }
  if (parseDurationMillis(catchUpWindow) === undefined) return ["catchUpWindow", "must be a duration"]
  if (!isPriority(priority)) {
    return ["priority", `must be an integer from -${MAX_PRIORITY} to ${MAX_PRIORITY}`]
  }
  return typeof data !== "function" && Result.isFailure(model.codec.encode(data))
    ? ["data", "must match the schema of the job type, or be a function"]
    : undefined
}

/** Validates the options of a schedule and applies the defaults. */
export const parseCronOptions = (
  model: JobTypeModel,
  name: string,
  options: CronOptions<any>
): Result.Result<CronSchedule, InvalidOption> => {
  const problem = validateCronOptions(model, name, options)
  if (problem !== undefined) {
    return Result.fail(new InvalidOption({ type: model.type, option: problem[0], problem: problem[1] }))
  }
  const {
    data,
    missed = "latest",
    missedLimit = DEFAULT_MISSED_LIMIT,
    priority = 0,
    catchUpWindow = DEFAULT_CATCH_UP_WINDOW
  } = options
  return Result.mapBoth(parseCronExpression(options), {
    onFailure: (problem) => new InvalidOption({ type: model.type, ...problem }),
    onSuccess: (expression) => ({
      ...expression,
      name,
      missed,
      missedLimit,
      catchUpWindowMillis: parseDurationMillis(catchUpWindow)!,
      priority,
      makeData: typeof data === "function" ? data : () => data
    })
  })
}
