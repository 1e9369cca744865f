/**
 * Recognizes the date strings that JavaScript would misread. Its parser accepts nearly anything: "04.03.2030" is 3 April,
 * "2030-02-30" is 2 March, "86400" is a year, and "in 5" is a day in 2001. Work would then run on another day, silently.
 *
 * This module does not list the right forms, of which there are very many. It removes the time of day, and checks the
 * numbers and the month's name that remain.
 */
import * as DateTime from "effect/DateTime"
import * as Option from "effect/Option"

export const MONTHS: ReadonlyArray<string> = [
  "january",
  "february",
  "march",
  "april",
  "may",
  "june",
  "july",
  "august",
  "september",
  "october",
  "november",
  "december"
]

/** The parts whose numbers and words are not the date: a comment, a time of day with its offset, and a zone's offset. */
const NOT_THE_DATE =
  /\([^()]*\)|(?<!\d)\d+:[\d:]*(?:\.\d+)?(?:\s*(?:[ap]m\s*)?[+-]\d[\d:]*)?|(?:gmt|utc?|z|[ecmp][sd]t) ?[+-]\d[\d:]*/g

/** JavaScript recognizes a month by the first three letters of a word, which also covers "Sept" and "Juni". */
const monthOf = (word: string): number => MONTHS.findIndex((name) => name.slice(0, 3) === word.slice(0, 3)) + 1

const isYear = (digits: string): boolean => digits.length >= 4

const isRealDay = (year: string, month: number, day: string): boolean => {
  // The calendar repeats after 400 years.
  const parts = { year: 2_000 + Number(year) % 400, month, day: Number(day) }
  return Option.exists(DateTime.make(parts), (date) => {
    const real = DateTime.toPartsUtc(date)
    return real.month === parts.month && real.day === parts.day
  })
}

const isNumericDate = ([year = "", month = "", day]: ReadonlyArray<string>): boolean =>
  // "86400 5" is no month, and "2030-011" is the eleventh day of a year.
  isYear(year) && (day !== undefined || (year.length === 4 && month.length <= 2)) &&
  isRealDay(year, Number(month), day ?? "1")

const isDateWithName = (word: string, numbers: ReadonlyArray<string>): boolean => {
  const [first = "", second] = numbers
  const month = monthOf(word)
  // "maybe 2030" does not mean May.
  if (second === undefined) return isYear(first) && MONTHS[month - 1]!.startsWith(word)
  // "mar. 04.03.2030" is a numeric date after a French weekday.
  if (numbers.length > 2 && !isYear(first) && !isYear(second)) return false
  return Number(first) > 31 ? isRealDay(first, month, second) : isRealDay(second, month, first)
}

/** Returns whether a string has a year and a month that cannot be confused, and no day that this month lacks. */
export const isUnambiguousDate = (text: string): boolean => {
  // JavaScript reads the number "1800.5" as May 1800.
  if (!/\d{4}/.test(text) || !Number.isNaN(Number(text))) return false
  const date = text.toLowerCase().replace(NOT_THE_DATE, " ")
  const numbers = date.match(/\d+/g) ?? []
  const monthName = date.match(/\p{L}+/gu)?.findLast((word) => monthOf(word) > 0)
  return monthName === undefined ? isNumericDate(numbers) : isDateWithName(monthName, numbers)
}
