/**
 * The fields of a cron expression on the calendar: which wall times they name. A wall time is written as the milliseconds
 * at which UTC shows it, so that a calendar without time zones is all that is needed here.
 */
import type * as Cron from "effect/Cron"
import { DAY_MILLIS } from "./timeZone.ts"

/** 29 February on a given day of the week comes again within 40 years: what does not come in so many days never does. */
const MAX_SEARCH_DAYS = 41 * 366

/** The wall times that an expression names. */
export interface CronFields {
  readonly seconds: ReadonlyArray<number>
  readonly minutes: ReadonlyArray<number>
  readonly hours: ReadonlyArray<number>
  /** From 1. */
  readonly months: ReadonlySet<number>
  readonly matchesDay: (day: number, weekday: number) => boolean
}

const range = (from: number, to: number): ReadonlyArray<number> => Array.from({ length: to - from }, (_, i) => from + i)

const sortedOrAll = (values: ReadonlySet<number>, from: number, to: number): ReadonlyArray<number> =>
  values.size === 0 ? range(from, to) : Array.from(values).sort((a, b) => a - b)

/**
 * The fields of a parsed expression. Where both days are restricted one of them is enough, as everywhere with cron, unless
 * one is a stepped star: then both must fit.
 */
export const toCronFields = (cron: Cron.Cron): CronFields => {
  const { days, weekdays } = cron
  // a property that the type does not show, and that nothing else tells
  const needsBoth = (cron as { readonly and?: boolean }).and === true
  const matchesDay = (day: number, weekday: number): boolean => {
    const matchesDayOfMonth = days.size === 0 || days.has(day)
    const matchesWeekday = weekdays.size === 0 || weekdays.has(weekday)
    return needsBoth || days.size === 0 || weekdays.size === 0 ? matchesDayOfMonth && matchesWeekday : matchesDayOfMonth || matchesWeekday
  }
  return {
    seconds: sortedOrAll(cron.seconds, 0, 60),
    minutes: sortedOrAll(cron.minutes, 0, 60),
    hours: sortedOrAll(cron.hours, 0, 24),
    months: new Set(sortedOrAll(cron.months, 1, 13)),
    matchesDay
  }
}

/** The first time of day from a second of the day on, in seconds; `undefined` if that day has none any more. */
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

interface CivilDate {
  readonly year: number
  /** From 1. */
  readonly month: number
  readonly day: number
}

/** Years begin with March here, so that the day that not every year has is the last one; 400 of them always have as many days. */
const ERA_DAYS = 146_097
const ERA_OFFSET_DAYS = 719_468

/** A day by its number since 1970. */
const toCivilDate = (dayNumber: number): CivilDate => {
  const number = dayNumber + ERA_OFFSET_DAYS
  const era = Math.floor(number / ERA_DAYS)
  const dayOfEra = number - era * ERA_DAYS
  const yearOfEra = Math.floor(
    (dayOfEra - Math.floor(dayOfEra / 1_460) + Math.floor(dayOfEra / 36_524) - Math.floor(dayOfEra / 146_096)) / 365
  )
  const dayOfYear = dayOfEra - (365 * yearOfEra + Math.floor(yearOfEra / 4) - Math.floor(yearOfEra / 100))
  const monthsSinceMarch = Math.floor((5 * dayOfYear + 2) / 153)
  const month = monthsSinceMarch < 10 ? monthsSinceMarch + 3 : monthsSinceMarch - 9
  return {
    year: yearOfEra + era * 400 + (month <= 2 ? 1 : 0),
    month,
    day: dayOfYear - Math.floor((153 * monthsSinceMarch + 2) / 5) + 1
  }
}

/** The first day of 1970 was a Thursday. */
const toWeekday = (dayNumber: number): number => (((dayNumber + 4) % 7) + 7) % 7

/** The first wall time that the fields name, from a wall time on; `undefined` if none ever comes. */
export const nextWallTime = (fields: CronFields, wallMillis: number): number | undefined => {
  let day = Math.floor(wallMillis / DAY_MILLIS)
  let from = Math.ceil((wallMillis - day * DAY_MILLIS) / 1_000)
  const last = day + MAX_SEARCH_DAYS
  while (day <= last) {
    const date = toCivilDate(day)
    if (!fields.months.has(date.month)) day = Date.UTC(date.year, date.month, 1) / DAY_MILLIS
    else {
      const time = fields.matchesDay(date.day, toWeekday(day)) ? nextTimeOfDay(fields, from) : undefined
      if (time !== undefined) return day * DAY_MILLIS + time * 1_000
      day++
    }
    from = 0
  }
  return undefined
}
