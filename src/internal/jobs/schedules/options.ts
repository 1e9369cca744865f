/**
 * A schedule of jobs with its options checked.
 */
import type * as Cron from "effect/Cron"
import type * as Duration from "effect/Duration"
import * as Result from "effect/Result"
import { type Expression, expressionOf } from "../../recurrence/cronExpression.ts"
import { InvalidOption } from "../definition/errors.ts"
import { validateElement, isPriority, type JobTypeModel, parseDurationMillis, MAX_PRIORITY } from "../definition/model.ts"

/** So many missed ticks are made up for at the most unless a schedule says otherwise, and so many it can say. */
const DEFAULT_MISSED_LIMIT = 1_000
const MAX_MISSED_LIMIT = 10_000

/** A schedule that nobody ran for so long is taken up again: nothing of that time is missed. */
const DEFAULT_CATCH_UP_WINDOW = "30 days"

/**
 * When and how jobs are added by the clock.
 *
 * @since 0.1.0
 * @category models
 */
export interface CronOptions<A> {
  /**
   * Five fields (minute, hour, day of the month, month, day of the week), six (with seconds first), one of `@hourly`,
   * `@daily`, `@midnight`, `@weekly`, `@monthly`, `@yearly` and `@annually`, or a `Cron`.
   */
  readonly cron: string | Cron.Cron
  /** An IANA name, such as `"Europe/Berlin"`; UTC if absent. Not together with a `Cron`, which has its own. */
  readonly timeZone?: string | undefined
  /**
   * Where the clock is put back, and shows an hour twice: whether a time of an expression with hours of its own is the
   * `"earlier"` one (if absent), the `"later"` one, or `"both"`. Expressions whose hours begin with a star always go on.
   * Not together with a `Cron`, which has its own.
   */
  readonly onDstOverlap?: Cron.DstOverlapPolicy | undefined
  /**
   * Where the clock is put forward, and skips an hour: whether times of an expression with hours of its own that are
   * skipped `"run"` once, when the clock is put forward (if absent), or are a `"skip"`.
   */
  readonly onDstGap?: "run" | "skip" | undefined
  /**
   * What happens with ticks that passed while no process ran: `"latest"` (if absent) adds a job for the latest of them,
   * `"skip"` does so only if that one is less than a minute late, `"all"` adds a job for each, `missedLimit` at the most.
   */
  readonly missed?: "skip" | "latest" | "all" | undefined
  /** With `missed: "all"`, so many of the missed ticks get a job, the latest ones: 1,000 if absent, 10,000 at the most. */
  readonly missedLimit?: number | undefined
  /**
   * A schedule that no process ran for longer than this begins anew, and nothing of that time is made up for: 30 days if
   * absent, or twice the time between its ticks if that is longer.
   */
  readonly catchUpWindow?: Duration.Input | undefined
  /**
   * The data of a tick's job; a function gets the tick's time in milliseconds since 1970. A tick for which it throws, or
   * gives data that does not fit the schema, gets no job: that is logged as an error, and the next tick comes.
   */
  readonly data: A | ((occurrenceMillis: number) => A)
  readonly priority?: number | undefined
}

export interface CronSchedule extends Expression {
  readonly name: string
  readonly missed: "skip" | "latest" | "all"
  readonly missedLimit: number
  readonly catchUpWindowMillis: number
  readonly priority: number
  readonly makeData: (occurrenceMillis: number) => unknown
}

/** A time that no tick is later than: for the length of an id. */
const MAX_OCCURRENCE_MILLIS = Number.MAX_SAFE_INTEGER

const validateCronOptions = (
  model: JobTypeModel,
  name: string,
  options: CronOptions<any>
): readonly [string, string] | undefined => {
  const { data, missed = "latest", missedLimit = 1, priority = 0, catchUpWindow = DEFAULT_CATCH_UP_WINDOW } = options
  if (typeof name !== "string" || name.length === 0 || !name.isWellFormed()) {
    return ["name", "must be a string that is not empty"]
  }
  const idProblem = validateElement([name, MAX_OCCURRENCE_MILLIS])
  if (idProblem !== undefined) return ["name", `cannot be part of an id: ${idProblem}`]
  if (!["skip", "latest", "all"].includes(missed)) return ["missed", "must be \"skip\", \"latest\" or \"all\""]
  if (!Number.isInteger(missedLimit) || missedLimit < 1 || missedLimit > MAX_MISSED_LIMIT) {
    return ["missedLimit", `must be a whole number from 1 to ${MAX_MISSED_LIMIT}`]
  }
  if (parseDurationMillis(catchUpWindow) === undefined) return ["catchUpWindow", "must be a duration"]
  if (!isPriority(priority)) {
    return ["priority", `must be a whole number from -${MAX_PRIORITY} to ${MAX_PRIORITY}`]
  }
  return typeof data !== "function" && Result.isFailure(model.codec.encode(data))
    ? ["data", "must fit the schema of the type, or be a function"]
    : undefined
}

/** A schedule with its options checked. */
export const parseCronOptions = (
  model: JobTypeModel,
  name: string,
  options: CronOptions<any>
): Result.Result<CronSchedule, InvalidOption> => {
  const problem = validateCronOptions(model, name, options)
  if (problem !== undefined) {
    return Result.fail(new InvalidOption({ type: model.type, option: problem[0], problem: problem[1] }))
  }
  const { data, missed = "latest", missedLimit = DEFAULT_MISSED_LIMIT, priority = 0, catchUpWindow = DEFAULT_CATCH_UP_WINDOW } = options
  return Result.mapBoth(expressionOf(options), {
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
