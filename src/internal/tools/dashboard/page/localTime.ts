// Reads and writes the text of a field for a time. A text without an offset is in the browser's zone, like every time on the page.
import { TIME_ZONE } from "./format.ts"

const TIME = /^(\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d)(:\d\d(?:\.\d+)?)?(Z|[+-]\d\d:\d\d)?)?$/

/** Formats a time for a field, to the minute, such as `2030-01-31 10:00`. */
export const toFieldText = (at: number): string =>
  new Date(at - 60_000 * new Date(at).getTimezoneOffset()).toISOString().slice(0, 16).replace("T", " ")

export type ParsedTime = { readonly at: number } | { readonly problem: string }

/** Parses the text of a field. If the clocks go back and show that time twice, it is the first of the two. */
export const parseFieldText = (text: string): ParsedTime => {
  const [, day, minute = "00:00", second = "", offset = ""] = TIME.exec(text.trim()) ?? []
  const at = Date.parse(`${day}T${minute}${second}${offset}`)
  // `Date` accepts 30 February, and moves it to March.
  if (day === undefined || Number.isNaN(at) || !new Date(day).toISOString().startsWith(day)) {
    return { problem: "Enter a date and a time, such as 2030-01-31 10:00." }
  }
  return offset !== "" || toFieldText(at) === `${day} ${minute}`
    ? { at }
    : { problem: `${day} ${minute} does not exist in ${TIME_ZONE}, because the clocks skip it.` }
}
