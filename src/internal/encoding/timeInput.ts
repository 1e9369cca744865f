/**
 * Durations and times as programs give them. Effect makes zero, or 1970, of much that is neither: `NaN`, a `Date` for a
 * duration, a unit that is misspelt. Here that would send at once what was meant for later, and delete what was to be kept.
 */
import * as DateTime from "effect/DateTime"
import * as Duration from "effect/Duration"
import { tryOr } from "../diagnostics/formatValue.ts"

const UNITS = new Set(["weeks", "days", "hours", "minutes", "seconds", "milliseconds", "microseconds", "nanoseconds"])

const PARTS = new Set(["year", "month", "day", "hour", "minute", "second", "millisecond"])

/** Of text without a year, such as "in 5", JavaScript makes a day in 2001. */
const YEAR = /\d{4}/

const isNumber = (value: unknown): boolean => typeof value === "number" && !Number.isNaN(value)

const hasOnly = (input: object, names: ReadonlySet<string>): boolean =>
  Object.entries(input).every(([name, value]) => value === undefined || names.has(name) && isNumber(value))

const isDurationInput = (input: unknown): boolean => {
  if (typeof input !== "object" || input === null || Duration.isDuration(input)) return !Number.isNaN(input)
  if (Array.isArray(input)) return input.every(isNumber)
  return hasOnly(input, UNITS) && [...UNITS].some((unit) => isNumber(Reflect.get(input, unit)))
}

const isTimeInput = (input: unknown): boolean => {
  if (typeof input === "string") return YEAR.test(input)
  if (typeof input !== "object" || input === null) return isNumber(input)
  if (input instanceof Date || "epochMilliseconds" in input) return true
  // `DateTime.toParts` says the day of the week too
  return isNumber(Reflect.get(input, "year")) && hasOnly({ ...input, weekDay: undefined }, PARTS)
}

/** A duration in milliseconds, which can be negative or infinite; `NaN` for what is none. */
export const durationToMillis = (input: unknown): number =>
  tryOr(
    () => isDurationInput(input) ? Duration.toMillis(Duration.fromInputUnsafe(input as Duration.Input)) : Number.NaN,
    Number.NaN
  )

/** A time in milliseconds since 1970; `NaN` for what is none. */
export const timeToMillis = (input: unknown): number =>
  tryOr(
    () => isTimeInput(input) ? DateTime.toEpochMillis(DateTime.makeUnsafe(input as DateTime.DateTime.Input)) : Number.NaN,
    Number.NaN
  )
