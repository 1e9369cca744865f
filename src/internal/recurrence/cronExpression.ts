/**
 * Parses a cron expression with its time zone. The input can have five fields, or six with seconds first. It can also
 * be an alias such as `@daily`, or an Effect `Cron`.
 */
import * as Cron from "effect/Cron"
import * as DateTime from "effect/DateTime"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import { toCronFields } from "./calendar.ts"
import { cronRecurrence, type DstPolicy, type RecurrenceRule } from "./occurrences.ts"
import { getZoneOffset, UTC } from "./timeZone.ts"

export interface CronExpressionOptions {
  readonly cron: string | Cron.Cron
  readonly timeZone?: string | undefined
  readonly onDstOverlap?: Cron.DstOverlapPolicy | undefined
  readonly onDstGap?: "run" | "skip" | undefined
}

/** A parsed and validated cron expression. */
export interface CronExpression {
  readonly recurrence: RecurrenceRule
  /** The source text of the expression. */
  readonly text: string
  readonly timeZone: string
  /** A normalized form. Two expressions with the same identity have the same occurrences. */
  readonly identity: string
}

/** An invalid option and the reason why it is invalid. */
export interface CronProblem {
  readonly option: string
  readonly problem: string
}

const ALIASES: Readonly<Record<string, string>> = {
  "@yearly": "0 0 1 1 *",
  "@annually": "0 0 1 1 *",
  "@monthly": "0 0 1 * *",
  "@weekly": "0 0 * * 0",
  "@daily": "0 0 * * *",
  "@midnight": "0 0 * * *",
  "@hourly": "0 * * * *"
}

const ALL_HOURS = 24

/**
 * Minimum number of evenly spaced hours that count as a stepped wildcard and not as a list. It applies only to a `Cron`
 * object, which has no source text.
 */
const MIN_STEPPED_HOURS = 3

/** Infers from a set of hours whether the field was a wildcard or a stepped wildcard. */
const isWildcardHours = (hours: ReadonlySet<number>): boolean => {
  const [first, second] = hours
  if (hours.size === 0 || hours.size === ALL_HOURS) return true
  if (hours.size < MIN_STEPPED_HOURS || first !== 0) return false
  return hours.size === Math.ceil(ALL_HOURS / second!) && Array.from(hours).every((hour, i) => hour === i * second!)
}

const validateTimeZone = (timeZone: unknown): CronProblem | undefined => {
  const exists = timeZone === undefined ||
    (typeof timeZone === "string" && Option.isSome(DateTime.zoneFromString(timeZone)))
  return exists ? undefined : { option: "cron", problem: "must use a valid time zone, such as \"Europe/Rome\"" }
}

interface ParsedCron {
  readonly cron: Cron.Cron
  readonly text: string
  readonly hasWildcardHours: boolean
}

const parse = ({ cron, onDstOverlap, timeZone }: CronExpressionOptions): Result.Result<ParsedCron, CronProblem> => {
  if (Cron.isCron(cron)) {
    for (const [option, value] of Object.entries({ timeZone, onDstOverlap })) {
      if (value !== undefined) return Result.fail({ option, problem: "cannot be used together with a Cron" })
    }
    return Result.succeed({ cron, text: Cron.format(cron), hasWildcardHours: isWildcardHours(cron.hours) })
  }
  const problem = validateTimeZone(timeZone)
  if (problem !== undefined) return Result.fail(problem)
  if (typeof cron !== "string") return Result.fail({ option: "cron", problem: "must be a string or a Cron" })
  const text = cron.trim()
  const fields = text.startsWith("@") ? ALIASES[text.toLowerCase()] ?? text : text
  return Result.match(Cron.parse(fields, timeZone ?? "UTC", { onDstOverlap }), {
    onFailure: (error) =>
      Result.fail({
        option: "cron",
        problem: `must be a cron expression, or one of ${Object.keys(ALIASES).join(", ")}: ${error.message}`
      }),
    onSuccess: (parsed) =>
      Result.succeed({
        cron: parsed,
        text,
        hasWildcardHours: fields.split(/\s+/).at(-4)!.startsWith("*") || parsed.hours.size === ALL_HOURS
      })
  })
}

const OVERLAP_POLICIES = ["earlier", "later", "both"]
const GAP_POLICIES = ["run", "skip"]

const validateChoice = (option: string, value: unknown, values: ReadonlyArray<string>): CronProblem | undefined =>
  value === undefined || values.includes(value as string)
    ? undefined
    : { option, problem: `must be one of ${values.map((name) => JSON.stringify(name)).join(", ")}` }

const computeIdentity = (cron: Cron.Cron, timeZone: string, dstPolicy: DstPolicy | undefined): string => {
  const { days, hours, minutes, months, seconds, weekdays } = cron
  const { and } = cron as { readonly and?: boolean }
  const sets = [seconds, minutes, hours, days, months, weekdays].map((set) => Array.from(set).join())
  return [...sets, and === true ? "and" : "or", timeZone, dstPolicy?.onOverlap, dstPolicy?.onGap].join(" ")
}

/** Parses and validates a cron expression and its options. */
export const parseCronExpression = (options: CronExpressionOptions): Result.Result<CronExpression, CronProblem> => {
  const problem = validateChoice("onDstOverlap", options.onDstOverlap, OVERLAP_POLICIES) ??
    validateChoice("onDstGap", options.onDstGap, GAP_POLICIES)
  if (problem !== undefined) return Result.fail(problem)
  return Result.flatMap(parse(options), ({ cron, hasWildcardHours, text }) => {
    const zone = Option.getOrUndefined(cron.tz)
    const timeZone = zone === undefined ? "UTC" : DateTime.zoneToString(zone)
    const dstPolicy = hasWildcardHours ? undefined : { onOverlap: cron.onDstOverlap, onGap: options.onDstGap ?? "run" }
    const recurrence = cronRecurrence(toCronFields(cron), zone === undefined ? UTC : getZoneOffset(zone), dstPolicy)
    return recurrence.next(0) === undefined
      ? Result.fail({
        option: "cron",
        problem: `must have at least one occurrence, but no date matches ${JSON.stringify(text)}`
      })
      : Result.succeed({ recurrence, text, timeZone, identity: computeIdentity(cron, timeZone, dstPolicy) })
  })
}
