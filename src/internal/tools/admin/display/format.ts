/** Formats times, durations and counts, so that the tables and messages of all admin operations show them alike. */
import * as DateTime from "effect/DateTime"
import { time as nameTime, type Wording } from "./wording.ts"

export const formatCount = ({ count, isAtLeast }: { readonly count: number; readonly isAtLeast: boolean }): string =>
  `${count.toLocaleString("en")}${isAtLeast ? "+" : ""}`

/** Formats a time as ISO 8601, to the second. */
export const formatTime = (time: DateTime.Utc | undefined): string =>
  time === undefined ? "" : DateTime.formatIso(time).replace(/\.\d+Z$/, "Z")

/** Like `formatTime`, for a time in a sentence. */
export const sayTime = (at: DateTime.Utc, text = formatTime(at)): Wording => nameTime(at.epochMilliseconds, text)

/** Formats the time elapsed since `time` in its two largest units. */
export const formatAge = (time: DateTime.Utc | undefined, now: number): string =>
  time === undefined ? "" : formatDuration(now - time.epochMilliseconds)

/** Formats for how long something has been due. It is empty before that. */
export const formatOverdue = (dueAt: DateTime.Utc | undefined, now: number): string =>
  dueAt === undefined || dueAt.epochMilliseconds > now ? "" : formatAge(dueAt, now)

/** Formats a duration in its two largest units. */
export const formatDuration = (millis: number): string => {
  const seconds = Math.max(0, Math.round(millis / 1_000))
  const units: ReadonlyArray<readonly [string, number]> = [["d", 86_400], ["h", 3_600], ["m", 60], ["s", 1]]
  const first = units.findIndex(([, size]) => seconds >= size)
  if (first < 0) return "0s"
  let text = ""
  let remainingSeconds = seconds
  for (const [unit, size] of units.slice(first, first + 2)) {
    text += `${Math.floor(remainingSeconds / size)}${unit}`
    remainingSeconds %= size
  }
  return text
}

/** Formats a time in the past, such as "5m3s ago". */
export const formatAgo = (time: DateTime.Utc | undefined, now: number): string =>
  time === undefined ? "" : `${formatAge(time, now)} ago`

/** Formats a count with its noun, such as "2 dead letters". */
export const plural = (count: number, noun: string): string =>
  `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`
