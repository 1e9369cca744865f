/**
 * Parses and validates the options that say when a timer is due: `delay`, `at`, `every` or `cron`. The result computes
 * the due time later, from the time of the transaction that sets the timer.
 */
import * as Predicate from "effect/Predicate"
import * as Record from "effect/Record"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import * as Options from "../../../base/options/options.ts"
import { validateDueTime } from "../../../base/options/timeInput.ts"
import { findUnknownOption } from "../../../base/options/unknownOptions.ts"
import { parseCronExpression, recurrenceOfSource } from "../../../base/recurrence/cronExpression.ts"
import { fixedInterval, type RecurrenceRule } from "../../../base/recurrence/occurrences.ts"
import { InvalidOption } from "../../definition/errors/errors.ts"
import type { TimerRecurrence } from "../agenda/timerRows.ts"

/** Maximum length of a timer id in bytes. The id is part of a key. */
const MAX_ID_BYTES = 256

/** Minimum period of a repeating timer in milliseconds. A shorter period would amount to a busy loop. */
const MIN_PERIOD_MILLIS = 1_000

/** Maximum delay or period in milliseconds. Adding it to the current time still gives a valid time. */
const MAX_DELAY_MILLIS = 10_000 * 366 * 86_400_000

export const isTimerId = (id: unknown): id is string =>
  typeof id === "string" && id !== "" && id.isWellFormed() && Buffer.byteLength(id) <= MAX_ID_BYTES

/** The validated options of a timer. */
export interface TimerSpec {
  readonly id: string | undefined
  readonly ifExists: "replace" | "ignore"
  /** Computes the first due time and the recurrence from the time of the transaction that sets the timer. */
  readonly resolve: (nowMillis: number) => { readonly due: number; readonly recurrence?: TimerRecurrence }
}

const ID_RULES = {
  id: Options.optional(Options.rule(Schema.declare(isTimerId), `a string of 1 to ${MAX_ID_BYTES} bytes`)),
  ifExists: Options.optional(Options.oneOf("replace", "ignore"), "replace")
}

interface Kind {
  readonly options: ReadonlyArray<string>
  readonly parse: (options: unknown) => Result.Result<TimerSpec["resolve"], Options.OptionProblem>
}

const missed = Options.optional(Options.oneOf("latest", "skip"), "latest")

const DELAY_RULES = {
  delay: Options.rule(Options.MillisBetween(0, MAX_DELAY_MILLIS), "a duration from zero to 10,000 years")
}

const EVERY_RULES = {
  every: Options.rule(
    Options.MillisBetween(MIN_PERIOD_MILLIS, MAX_DELAY_MILLIS),
    "a duration from 1 second to 10,000 years"
  ),
  first: Options.optional(Options.time),
  missed
}

/**
 * The kinds of timers, each with its other options and its parser. Due times must be integers. The tuple encoding sorts
 * all floats after all integers, so a fraction would break the order of the timer keys.
 */
const KINDS: Readonly<Record<string, Kind>> = {
  delay: {
    options: ["idempotencyKey"],
    parse: (options) =>
      Result.map(Options.parse(DELAY_RULES, options), ({ delay }) => (now) => ({ due: Math.ceil(now + delay) }))
  },
  at: {
    options: ["idempotencyKey"],
    parse: (options) =>
      Result.map(Options.parse({ at: Options.time }, options), ({ at }) => () => ({ due: Math.ceil(at) }))
  },
  every: {
    options: ["first", "missed"],
    parse: (options) =>
      Result.map(Options.parse(EVERY_RULES, options), ({ every, first, missed }) => (now) => {
        const period = Math.round(every)
        const start = Math.ceil(first ?? now + period)
        // If `start` is in the past, the timer is first due at the next whole number of periods after `start`.
        const due = fixedInterval(start, period).next(now - 1)!
        // Without an explicit `first`, `start` comes from this process's clock, which may be far ahead. Store only its
        // offset within the period, so that the timer can be rescheduled to an earlier time.
        return {
          due,
          recurrence: { every: period, first: first === undefined ? start % period : start, start, missed }
        }
      })
  },
  cron: {
    options: ["timeZone", "onDstOverlap", "onDstGap", "missed"],
    parse: (options) =>
      Result.map(
        Result.all([parseCronExpression(options), Options.parse({ missed }, options)]),
        ([{ recurrence, source }, policy]) => (now) => ({
          due: recurrence.next(now)!,
          recurrence: { ...source, ...policy }
        })
      )
  }
}

const KIND_NAMES = Object.keys(KINDS)

const COMMON_OPTIONS = ["id", "ifExists", "tuid"]

const OPTION_PLACES = Record.mapEntries(KINDS, ({ options }, kind) => [`on a timer that uses ${kind}`, options])

/** Returns the occurrences of a repeating timer, or `undefined` if the stored schedule is invalid. */
export const toOccurrences = (recurrence: TimerRecurrence): RecurrenceRule | undefined =>
  "every" in recurrence
    ? fixedInterval(recurrence.first, recurrence.every)
    : recurrenceOfSource(recurrence)

/** Validates timer options. `server` is used only in errors. */
export const parseTimerOptions = (
  server: string,
  options: unknown,
  nowMillis: number
): Result.Result<TimerSpec, InvalidOption> => {
  const invalid = (option: string, problem: string) => Result.fail(new InvalidOption({ server, option, problem }))
  if (!Predicate.isObject(options)) {
    return invalid(
      "options",
      `must specify a due time, such as { delay: "30 minutes" }, not ${formatArgument(options)}`
    )
  }
  const [kind, otherKind] = KIND_NAMES.filter((name) => options[name] !== undefined)
  if (kind === undefined) return invalid("delay", "or one of at, every and cron is required")
  if (otherKind !== undefined) {
    return invalid(otherKind, `cannot be used together with ${kind}: specify only one of them`)
  }
  const { options: ownOptions, parse } = KINDS[kind]!
  const given = Record.filter(options, Predicate.isNotUndefined)
  const unknown = findUnknownOption(given, [kind, ...ownOptions, ...COMMON_OPTIONS], OPTION_PLACES)
  if (unknown !== undefined) return invalid(unknown.option, unknown.problem)
  if (options.ifExists === "ignore" && options.id === undefined) {
    return invalid("ifExists", "requires the option id, because a timer without an id is always new")
  }
  const timeOption = kind === "every" ? "first" : "at"
  const timeProblem = validateDueTime(options[timeOption], nowMillis)
  if (timeProblem !== undefined) return invalid(timeOption, timeProblem)
  const identity = Options.parse(ID_RULES, options)
  if (Result.isFailure(identity)) return invalid(identity.failure.option, identity.failure.problem)
  const resolve = parse(options)
  if (Result.isFailure(resolve)) return invalid(resolve.failure.option, resolve.failure.problem)
  return Result.succeed({ id: identity.success.id, ifExists: identity.success.ifExists, resolve: resolve.success })
}
