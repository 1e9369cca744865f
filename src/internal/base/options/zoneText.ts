/**
 * Finds the time zone in a date string. JavaScript reads an offset, UTC and the abbreviations of four American zones. It
 * skips a comment in parentheses and the words before the date, so "2030-03-04 09:00 (CET)" would run an hour late.
 *
 * Nothing here uses `Temporal`, which some builds of Node lack (`docs/decisions/0030-jobs.md`).
 */
import * as DateTime from "effect/DateTime"
import * as Option from "effect/Option"
import { MONTHS } from "./dateText.ts"

const WEEKDAYS = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"]

const UTC_NAMES = new Set([
  "z",
  "ut",
  "utc",
  "gmt",
  "etc/utc",
  "etc/gmt",
  "coordinated universal time",
  "greenwich mean time"
])

/** A comment can contain another, and one that is not closed reaches to the end. */
const COMMENT = /\((?:[^()]|\([^()]*\))*\)?/g

/** An offset or a zone's name that JavaScript reads, provided that it comes after the first number. */
const READABLE_ZONE = /(?:\s|:\d+(?:\.\d+)?|[ap]m)[+-]\d|(?<![a-z])(?:z|gmt|utc?|[ecmp][sd]t)(?![a-z])/i

/** Matches "CET", "PT", "cest", "Europe/Berlin" and the last word of "Pacific Time". A weekday in another language does not match. */
const ZONE_LIKE = /\b[A-Z]{3,5}\b|\b[A-Z]T\b|\b[a-z]{1,2}[des]t\b|\b[A-Za-z]+\/[A-Za-z_]+|\b[Tt]ime\b/g

const isUtcOrPartOfDate = (words: string): boolean => {
  const text = words.toLowerCase()
  return UTC_NAMES.has(text) || [...WEEKDAYS, ...MONTHS].some((name) => name.startsWith(text))
}

/** Returns whether a string may name a zone that JavaScript skips, and has none that it reads. */
export const hasOnlyUnreadZone = (text: string): boolean => {
  const outside = text.replace(COMMENT, " ")
  if (READABLE_ZONE.test(outside.replace(/^\D*/, ""))) return false
  // Effect takes a final bracket for a zone, and JavaScript then reads the text in the zone of the machine.
  if (outside.trimEnd().endsWith("]")) return true
  // Any comment can be a zone, such as "(Berlin)".
  const comments = (text.match(COMMENT) ?? []).map((comment) => comment.replace(/[()]/g, "").trim())
  return ![...comments, ...outside.match(ZONE_LIKE) ?? []].every(isUtcOrPartOfDate)
}

/** The form of RFC 9557, in which `Temporal` and `DateTime.formatIsoZoned` write a zone and a calendar after an ISO date. */
const ANNOTATED = /^([+-]?\d[\d:.TZ +-]*)(?:\[!?([^[\]=]+)\])?(?:\[!?u-ca=[\w-]+\])?$/i

/** Separates an ISO date from the zone in its brackets. Drops the calendar, because the date is in the ISO calendar anyway. */
export const splitZone = (text: string): { readonly date: string; readonly zone: string | undefined } => {
  const [, date = text, zone] = text.includes("[") ? ANNOTATED.exec(text.trim()) ?? [] : []
  return { date, zone }
}

/**
 * Returns whether `date`, which is the instant `millis`, ends in "Z" or in the offset that `zone` has at that instant.
 * Otherwise the text names two times, for example if a program has put a summer's date before a winter's offset.
 */
export const hasOffsetOfZone = (date: string, millis: number, zone: string): boolean =>
  Option.exists(
    DateTime.makeZoned(millis, { timeZone: zone }),
    (zoned) => /z$/i.test(date) || date.endsWith(DateTime.zonedOffsetIso(zoned))
  )
