/**
 * The options of `layerCron`. They are validated when the layer is built, so that a mistake shows before the first
 * occurrence.
 */
import * as Duration from "effect/Duration"
import * as Result from "effect/Result"
import * as Options from "../../base/options/options.ts"
import { findUnknownOption } from "../../base/options/unknownOptions.ts"
import {
  CRON_EXPRESSION_OPTIONS,
  type CronExpression,
  type CronExpressionOptions,
  parseCronExpression
} from "../../base/recurrence/cronExpression.ts"
import type { MissedPolicy } from "../../base/recurrence/missed.ts"
import { InvalidOption } from "../definition/errors.ts"
import { type JobTypeModel, OPTION_PLACES, PRIORITY, validateElement } from "../definition/model.ts"

/** The options of `layerCron`. */
export interface CronOptions<A> extends CronExpressionOptions {
  /**
   * The policy for occurrences that passed while no process ran the schedule.
   *
   * - `"latest"`, the default, adds a job for the latest occurrence.
   * - `"skip"` adds a job for the latest occurrence only if it is less than a minute late.
   * - `"all"` adds a job for each occurrence, up to `missedLimit`.
   */
  readonly missed?: MissedPolicy | "all" | undefined
  /**
   * What to do when an occurrence is due while the schedule's previous job is still pending or running.
   *
   * - `"allow"`, the default, adds another job.
   * - `"skip"` adds none, so jobs do not accumulate while workers are absent, slow or failing. A job that is retried
   *   forever therefore stops the schedule. It cannot be combined with `missed: "all"`.
   *
   * With `"skip"`, two more kinds of job count as a previous job:
   *
   * - the job of `Admin.schedules.run`, which itself waits for the previous job
   * - the schedule's last 100 requeued jobs, which do not wait
   */
  readonly overlap?: "allow" | "skip" | undefined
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

const RULES = {
  missed: Options.optional(Options.oneOf("latest", "skip", "all"), "latest"),
  missedLimit: Options.optional(Options.integer(1, 10_000), 1_000),
  overlap: Options.optional(Options.oneOf("allow", "skip"), "allow"),
  catchUpWindowMillis: Options.optional(Options.duration, Duration.toMillis("30 days")),
  priority: PRIORITY
}

const OPTION_NAMES = [...CRON_EXPRESSION_OPTIONS, "data", ...Options.namesOf(RULES)]

export interface CronSchedule extends CronExpression, Options.Parsed<typeof RULES> {
  readonly name: string
  readonly makeData: (occurrenceMillis: number) => unknown
}

/** Validates the options of a schedule and applies the defaults. */
export const parseCronOptions = (
  model: JobTypeModel,
  name: string,
  options: CronOptions<any>
): Result.Result<CronSchedule, InvalidOption> =>
  Result.gen(function*() {
    const invalid = (option: string, problem: string) => Result.fail({ option, problem })
    if (typeof name !== "string" || name === "") return yield* invalid("name", "must be a non-empty string")
    // Check the longest possible job id.
    const idProblem = validateElement([name, Number.MAX_SAFE_INTEGER])
    if (idProblem !== undefined) return yield* invalid("name", `cannot be part of a job id: ${idProblem}`)
    const unknown = findUnknownOption(options, OPTION_NAMES, OPTION_PLACES)
    if (unknown !== undefined) return yield* Result.fail(unknown)
    const parsed = yield* Options.parse(RULES, options)
    if (parsed.missed === "all" && parsed.overlap === "skip") {
      return yield* invalid("overlap", "cannot be \"skip\" together with missed: \"all\". Remove one of them")
    }
    const expression = yield* parseCronExpression(options)
    const { data } = options
    if (typeof data !== "function" && Result.isFailure(model.codec.encode(data))) {
      return yield* invalid("data", "must match the schema of the job type, or be a function")
    }
    const makeData = typeof data === "function" ? data : () => data
    return { ...parsed, ...expression, name, makeData }
  }).pipe(Result.mapError((problem) => new InvalidOption({ type: model.type, ...problem })))
