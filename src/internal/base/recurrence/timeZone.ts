/**
 * UTC offsets of time zones, and the transitions at which they change. Cron expressions match local time, so
 * `occurrences.ts` needs both to handle daylight saving time.
 */
import type * as DateTime from "effect/DateTime"
import { getOrCreate } from "../collections/getOrCreate.ts"

export const DAY_MILLIS = 86_400_000

/** Returns a time zone's offset at a given time: wall-clock time minus UTC, in milliseconds. */
export type ZoneOffset = (utcMillis: number) => number

export const UTC: ZoneOffset = () => 0

const namedZones = new Map<string, ZoneOffset>()

const NUMBERS = /\d+/g

/**
 * Computes offsets from the engine's time zone data. Parsing the formatted string is the fastest way to get the fields.
 */
const makeNamedZoneOffset = (id: string): ZoneOffset => {
  const numeric = "numeric"
  const format = new Intl.DateTimeFormat("en-US", {
    timeZone: id,
    hourCycle: "h23",
    year: numeric,
    month: numeric,
    day: numeric,
    hour: numeric,
    minute: numeric,
    second: numeric
  })
  return (utcMillis) => {
    const truncatedMillis = Math.floor(utcMillis / 1_000) * 1_000
    const [month, day, year, hour, minute, second] = format.format(truncatedMillis).match(NUMBERS)!.map(Number)
    return Date.UTC(year!, month! - 1, day, hour, minute, second) - truncatedMillis
  }
}

/** Returns the offset function of a time zone. Functions for named zones are cached. */
export const getZoneOffset = (zone: DateTime.TimeZone): ZoneOffset => {
  if (zone._tag === "Offset") return () => zone.offset
  if (zone.id === "UTC") return UTC
  return getOrCreate(namedZones, zone.id, makeNamedZoneOffset)
}

/**
 * Returns the first whole second after `sinceMillis`, up to `untilMillis`, at which the offset differs from the offset
 * at `sinceMillis`. Returns `undefined` if there is none.
 *
 * Two transitions that cancel out within the interval are not detected. This cannot happen in an interval of one day.
 */
export const findTransition = (offsetAt: ZoneOffset, sinceMillis: number, untilMillis: number): number | undefined => {
  const offset = offsetAt(sinceMillis)
  if (offsetAt(untilMillis) === offset) return undefined
  let before = sinceMillis
  let after = untilMillis
  while (after - before > 1_000) {
    const middle = Math.floor((before + after) / 2_000) * 1_000
    if (offsetAt(middle) === offset) before = middle
    else after = middle
  }
  return after
}
