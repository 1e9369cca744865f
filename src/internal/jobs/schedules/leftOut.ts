/** Tells an operator which occurrences of a schedule got no job after a downtime, and how to run them. */
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import { formatIsoTime } from "../../base/diagnostics/formatIsoTime.ts"
import { quoteArgument } from "../../base/diagnostics/sanitize.ts"
import { parseElement, printElement } from "../../base/encoding/tuple/syntax.ts"
import { latestOccurrence, occurrencesBetween } from "../../base/recurrence/occurrences.ts"
import { formatTenantPath } from "../../store/tenant/path.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { JobScope } from "../definition/model.ts"
import type { CronSchedule } from "./options.ts"

/** Counting searches the calendar for each occurrence, within a transaction. */
const MAX_COUNTED = 1_000

/** The CLI takes an argument that is no element as a string, so most types need no quotes, which a log would escape. */
const printType = (type: Tuple.Element): string =>
  typeof type === "string" && Result.isFailure(parseElement(type)) ? type : printElement(type)

const formatCommand = ({ model, tx }: JobScope, name: string, time: string): string => {
  const names = [printType(model.type), name]
  const operands = names.map(quoteArgument).join(" ")
  const options = `--tenant=${quoteArgument(formatTenantPath((tx.keyspace as TenantRuntime).path))} --at ${time}`
  const looksLikeOption = names.some((text) => text.startsWith("-"))
  return `effect-dgen schedules run ${looksLikeOption ? `${options} -- ${operands}` : `${operands} ${options}`}`
}

/** Describes the occurrences after `afterMillis` and up to `upToMillis`, as a text that follows the schedule's name. */
export const describeLeftOut = (
  jobScope: JobScope,
  { missed, missedLimit, name, recurrence }: CronSchedule,
  afterMillis: number,
  upToMillis: number
): string | undefined => {
  if (upToMillis <= afterMillis) return undefined
  const occurrences = occurrencesBetween(recurrence, afterMillis, upToMillis, MAX_COUNTED + 1)
  if (occurrences.length === 0) return undefined
  const [first, last] = [formatIsoTime(occurrences[0]!), formatIsoTime(latestOccurrence(recurrence, upToMillis)!)]
  const count = occurrences.length > MAX_COUNTED ? `more than ${MAX_COUNTED}` : occurrences.length
  const which = count === 1
    ? `1 missed occurrence, at ${first}`
    : `${count} missed occurrences, from ${first} to ${last}`
  const policy = missed === "all" ? `missed: "all", missedLimit: ${missedLimit}` : `missed: "${missed}"`
  const advice = count === 1 ? "To run it" : "To run one of them, put its time after --at"
  return `has left out ${which} (${policy}). ${advice}: ${formatCommand(jobScope, name, first)}`
}
