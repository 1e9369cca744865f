// Shows a sentence that `Admin` has written. Such a sentence also serves the CLI, so it has names in backticks, and times in UTC.
import type { ComponentChildren } from "preact"
import { absoluteTime } from "./format.ts"

/** A time follows a preposition. Elsewhere the same characters can be part of an id, which must stay as it is. */
const UTC_TIME = /(?<=\b(?:after|at|before|for|since|until) )\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z/g

const toLocalTime = (text: string): string => Number.isNaN(Date.parse(text)) ? text : absoluteTime(Date.parse(text))

/** Shows the times in the browser's zone, and each name in backticks as code, unless `toControl` replaces it. */
export const AdminText = ({ text, toControl }: {
  readonly text: string
  readonly toControl?: (name: string) => ComponentChildren
}) => (
  <>
    {text.split(/`([^`]+)`/).map((part, index) =>
      index % 2 === 0 ? part.replace(UTC_TIME, toLocalTime) : toControl?.(part) ?? <code key={index}>{part}</code>
    )}
  </>
)
