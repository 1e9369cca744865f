/**
 * Finds the wall-clock times that match the fields of a cron expression. A wall-clock time is represented as the epoch
 * milliseconds of the same date and time in UTC, so this module does not deal with time zones.
 */
import type * as Cron from "effect/Cron"
import { needsDayAndWeekday } from "../platform/effectInternals.ts"
import { DAY_MILLIS } from "./timeZone.ts"

/** Maximum number of days to search. The rarest date, 29 February on a given weekday, recurs within 40 years. */
const MAX_SEARCH_DAYS = 41 * 366

/** The values that each field of a cron expression matches. */
export interface CronFields {
  readonly seconds: ReadonlyArray<number>
  readonly minutes: ReadonlyArray<number>
  readonly hours: ReadonlyArray<number>
  /** January is 1. */
  readonly months: ReadonlySet<number>
  readonly matchesDay: (day: number, weekday: number) => boolean
}

const range = (from: number, to: number): ReadonlyArray<number> => Array.from({ length: to - from }, (_, i) => from + i)

const sortedOrAll = (values: ReadonlySet<number>, from: number, to: number): ReadonlyArray<number> =>
  values.size === 0 ? range(from, to) : Array.from(values).sort((a, b) => a - b)

/**
 * Expands the fields of a parsed expression. If both day of month and weekday are restricted, a date needs to match
 * only one of them, as in standard cron. The exception is a stepped wildcard (`*` with a step) in either field, in
 * which case a date must match both.
 */
export const toCronFields = (cron: Cron.Cron): CronFields => {
  const { days, weekdays } = cron
  const needsBoth = needsDayAndWeekday(cron)
  const matchesDay = (day: number, weekday: number): boolean => {
    const matchesDayOfMonth = days.size === 0 || days.has(day)
    const matchesWeekday = weekdays.size === 0 || weekdays.has(weekday)
    return needsBoth || days.size === 0 || weekdays.size === 0
      ? matchesDayOfMonth && matchesWeekday
      : matchesDayOfMonth || matchesWeekday
  }
  return {
    seconds: sortedOrAll(cron.seconds, 0, 60),
    minutes: sortedOrAll(cron.minutes, 0, 60),
    hours: sortedOrAll(cron.hours, 0, 24),
    months: new Set(sortedOrAll(cron.months, 1, 13)),
    matchesDay
  }
}

/** Returns the first matching second of the day at or after `from`, or `undefined` if there is none. */
const nextTimeOfDay = ({ hours, minutes, seconds }: CronFields, from: number): number | undefined => {
  for (const hour of hours) {
    if (hour * 3_600 + 3_599 < from) continue
    for (const minute of minutes) {
      const base = hour * 3_600 + minute * 60
      if (base + 59 < from) continue
      for (const second of seconds) {
        if (base + second >= from) return base + second
      }
    }
  }
  return undefined
}

/** Returns the first matching wall-clock time at or after `wallMillis`, or `undefined` if no date ever matches. */
export const nextWallTime = (fields: CronFields, wallMillis: number): number | undefined => {
  let day = Math.floor(wallMillis / DAY_MILLIS)
  let from = Math.ceil((wallMillis - day * DAY_MILLIS) / 1_000)
  const last = day + MAX_SEARCH_DAYS
  while (day <= last) {
    // A day beyond the range of `Date` makes `day` NaN below, which ends the search.
    // @effect-diagnostics-next-line globalDate:off
    const date = new Date(day * DAY_MILLIS)
    if (!fields.months.has(date.getUTCMonth() + 1)) {
      // Continue on the first day of the next month.
      date.setUTCMonth(date.getUTCMonth() + 1, 1)
      day = date.getTime() / DAY_MILLIS
    } else {
      const time = fields.matchesDay(date.getUTCDate(), date.getUTCDay()) ? nextTimeOfDay(fields, from) : undefined
      if (time !== undefined) return day * DAY_MILLIS + time * 1_000
      day++
    }
    from = 0
  }
  return undefined
}
