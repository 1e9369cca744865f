/** Tells an operator which occurrences of a schedule got no job after a downtime, and how to run them. */
import type * as Tuple from "../../../Tuple.ts"
import { quoteArgument } from "../../base/diagnostics/sanitize.ts"
import { printElement } from "../../base/encoding/tuple/syntax.ts"
import { latestOccurrence, occurrencesBetween } from "../../base/recurrence/occurrences.ts"
import type { CronSchedule } from "./options.ts"
import { formatTime } from "./watermark.ts"

/** Counting searches the calendar for each occurrence, within a transaction. */
const MAX_COUNTED = 1_000

/** Describes the occurrences after `afterMillis` and up to `upToMillis`, as a text that follows the schedule's name. */
export const describeLeftOut = (
  type: Tuple.Element,
  { missed, missedLimit, name, recurrence }: CronSchedule,
  afterMillis: number,
  upToMillis: number
): string | undefined => {
  if (upToMillis <= afterMillis) return undefined
  const occurrences = occurrencesBetween(recurrence, afterMillis, upToMillis, MAX_COUNTED + 1)
  if (occurrences.length === 0) return undefined
  const [first, last] = [formatTime(occurrences[0]!), formatTime(latestOccurrence(recurrence, upToMillis)!)]
  const count = occurrences.length > MAX_COUNTED ? `more than ${MAX_COUNTED}` : occurrences.length
  const which = count === 1
    ? `1 missed occurrence, at ${first}`
    : `${count} missed occurrences, from ${first} to ${last}`
  const policy = missed === "all" ? `missed: "all", missedLimit: ${missedLimit}` : `missed: "${missed}"`
  const names = [type, name].map((element) => quoteArgument(printElement(element))).join(" ")
  return `has left out ${which} (${policy}). Run each one that you need with this command, and its time: ` +
    `effect-dgen schedules run ${names} --at ${first}`
}
