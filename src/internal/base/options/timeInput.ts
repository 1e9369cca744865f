/**
 * Strict parsing of the durations and times that applications pass in.
 *
 * Effect converts many invalid inputs to zero or to the Unix epoch, for example `NaN`, a `Date` passed as a duration,
 * or a misspelt unit. Accepting them would send a delayed message immediately, or delete data that should be retained.
 */
import * as DateTime from "effect/DateTime"
import * as Duration from "effect/Duration"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { isDate } from "../platform/realms.ts"
import { isUnambiguousDate } from "./dateText.ts"

const UNITS = new Set(["weeks", "days", "hours", "minutes", "seconds", "milliseconds", "microseconds", "nanoseconds"])

const PARTS = new Set(["year", "month", "day", "hour", "minute", "second", "millisecond"])

/** Completes the sentence "The option must be". */
export const EXPECTED_TIME = "a time: a Date, a DateTime, milliseconds since 1970, or the text of a real day that " +
  `begins with its year or names its month, such as "2030-01-31", "2030-01-31T10:00:00Z" or "31 Jan 2030 10:00 GMT"`

const isNumber = (value: unknown): boolean => typeof value === "number" && !Number.isNaN(value)

const hasOnly = (input: object, names: ReadonlySet<string>): boolean =>
  Object.entries(input).every(([name, value]) => value === undefined || (names.has(name) && isNumber(value)))

const isDurationInput = (input: unknown): boolean => {
  if (typeof input !== "object" || input === null || Duration.isDuration(input)) return !Number.isNaN(input)
  if (Array.isArray(input)) return input.every(isNumber)
  return hasOnly(input, UNITS) && [...UNITS].some((unit) => isNumber(Reflect.get(input, unit)))
}

const isTimeInput = (input: unknown): boolean => {
  if (typeof input === "string") return isUnambiguousDate(input)
  if (typeof input !== "object" || input === null) return isNumber(input)
  if (isDate(input) || "epochMilliseconds" in input) return true
  // The result of `DateTime.toParts` also contains `weekDay`.
  return isNumber(Reflect.get(input, "year")) && hasOnly({ ...input, weekDay: undefined }, PARTS)
}

/** The latest duration string and its value. Calls usually repeat one timeout, and parsing it is slow. */
let lastParsed = { input: "", millis: Number.NaN }

/** Converts a duration to milliseconds, which can be negative or infinite. Returns `NaN` for invalid input. */
export const durationToMillis = (input: unknown): number => {
  if (input === lastParsed.input) return lastParsed.millis
  const parse = () =>
    isDurationInput(input) ? Duration.toMillis(Duration.fromInputUnsafe(input as Duration.Input)) : NaN
  const millis = tryOr(parse, NaN)
  if (typeof input === "string") lastParsed = { input, millis }
  return millis
}

/** Converts a time to epoch milliseconds. Returns `NaN` for invalid input. */
export const timeToMillis = (input: unknown): number =>
  tryOr(
    () => isTimeInput(input) ? DateTime.toEpochMillis(DateTime.makeUnsafe(input as DateTime.DateTime.Input)) : NaN,
    NaN
  )

/** A time is near the present within this distance, and long past beyond it. */
const TWENTY_YEARS_MILLIS = 20 * 365 * 86_400_000

/**
 * Returns the problem with a due time that was given in seconds, also inside a `Date`. It would be due at once, so a
 * handler that sets its next timer in that way would loop. A string spells its date out, and is taken as written.
 *
 * A test's clock starts at 0. Nothing is long past then, so small numbers of milliseconds are accepted.
 */
export const validateDueTime = (input: unknown, nowMillis: number): string | undefined => {
  const millis = typeof input === "string" ? NaN : timeToMillis(input)
  const isLongPast = nowMillis - millis > TWENTY_YEARS_MILLIS
  const isNearAsSeconds = Math.abs(millis * 1_000 - nowMillis) < TWENTY_YEARS_MILLIS
  return isLongPast && isNearAsSeconds
    ? `is ${millis} milliseconds since 1970, which is decades ago. It seems to be in seconds: multiply it by 1000`
    : undefined
}
