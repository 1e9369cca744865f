// Formats numbers, durations, times and stored values, so that all views of the dashboard show them alike.
import type { Value } from "../../admin/display/values.ts"

const count = new Intl.NumberFormat("en")
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 })
const time = new Intl.DateTimeFormat("en-GB", {
  year: "numeric",
  month: "short",
  day: "numeric",
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  timeZoneName: "short"
})

/** The browser's zone, such as `Europe/Berlin`. The page reads and shows every time in it. */
export const TIME_ZONE: string = time.resolvedOptions().timeZone

const COMPACT_THRESHOLD = 1_000_000

export const number = (value: number): string =>
  value < COMPACT_THRESHOLD ? count.format(Math.round(value)) : compact.format(value)

/** Formats a count that may have stopped at its limit. */
export const boundedCount = ({ count, isAtLeast }: { readonly count: number; readonly isAtLeast: boolean }): string =>
  `${number(count)}${isAtLeast ? "+" : ""}`

/** Formats a number in full, without compact notation. */
export const exact = (value: number): string => count.format(value)

export const rate = (perSecond: number): string => {
  if (perSecond === 0) return "0"
  return perSecond < 10 ? perSecond.toFixed(1) : number(Math.round(perSecond))
}

const UNITS: ReadonlyArray<readonly [name: string, millis: number]> = [
  ["d", 86_400_000],
  ["h", 3_600_000],
  ["m", 60_000],
  ["s", 1000]
]

/** Formats a duration in its two largest units. */
export const age = (millis: number): string => {
  if (millis < 1000) return millis <= 0 ? "0 s" : "< 1 s"
  const index = UNITS.findIndex(([, unit]) => millis >= unit)
  const [name, unit] = UNITS[index]!
  const whole = `${Math.floor(millis / unit)} ${name}`
  const next = UNITS[index + 1]
  if (next === undefined) return whole
  const [nextName, nextUnit] = next
  const rest = Math.floor((millis % unit) / nextUnit)
  return rest === 0 ? whole : `${whole} ${rest} ${nextName}`
}

/** Formats a configured duration without rounding, such as "7 d" or "1 m 30 s". */
export const interval = (millis: number): string =>
  UNITS.flatMap(([name, unit], index) => {
    const rest = millis % (UNITS[index - 1]?.[1] ?? Infinity)
    const amount = name === "s" ? rest / unit : Math.floor(rest / unit)
    return amount === 0 ? [] : [`${amount} ${name}`]
  }).join(" ")

/** Formats a duration in one unit, for a chart axis. */
export const shortAge = (millis: number): string => {
  const [name, unit] = UNITS.find(([, unit]) => millis >= unit) ?? UNITS.at(-1)!
  return `${Number((millis / unit).toFixed(1))} ${name}`
}

/** Formats a time relative to `now`: "3 m ago", "in 2 h". */
export const relative = (at: number, now: number): string => {
  const millis = at - now
  if (Math.abs(millis) < 1000) return "now"
  return millis < 0 ? `${age(-millis)} ago` : `in ${age(millis)}`
}

export const absoluteTime = (at: number): string => time.format(at)

export const plural = (n: number, singular: string, pluralForm = `${singular}s`): string =>
  `${exact(n)} ${n === 1 ? singular : pluralForm}`

/** Formats a short duration, such as that of a handler. */
export const duration = (millis: number): string => {
  if (millis < 1) return "< 1 ms"
  if (millis < 1000) return `${Math.round(millis)} ms`
  return millis < 10_000 ? shortAge(millis) : age(millis)
}

export const bytes = (size: number): string => {
  if (size < 1000) return plural(size, "byte")
  if (size < 1e6) return `${Number((size / 1000).toFixed(1))} kB`
  return `${Number((size / 1e6).toFixed(1))} MB`
}

const MAX_PREVIEW_CHARS = 200

/** Joins the start of an indented text into one line. A message without a payload has no preview. */
export const preview = (text: string): string =>
  text === "null"
    ? ""
    : text.replace(/(?<=[[{])\n\s*|\n\s*(?=[\]}])/g, "").replace(/\n\s*/g, " ").slice(0, MAX_PREVIEW_CHARS)

/** Formats a stored value, or the reason why it is not shown. */
export const storedValue = (value: Value): string => {
  switch (value._tag) {
    case "Shown":
      return `${JSON.stringify(value.value, undefined, 2)}${
        value.isTruncated ? `\n… truncated from ${value.bytes} bytes` : ""
      }`
    case "Hidden":
      return `hidden: ${value.reason}`
    case "Unreadable":
      return `unreadable, ${value.bytes} bytes: ${value.problem}`
    case "TooLarge":
      return `too large to show: ${value.bytes} bytes`
  }
}
