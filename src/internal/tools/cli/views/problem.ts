/**
 * Prints a problem with its remedy, for `tenants problems` and `servers get`. A job's type and id are quoted for the
 * shell, so that an operator can paste them into the command that repairs it.
 */
import * as Effect from "effect/Effect"
import { quoteArgument } from "../../../base/diagnostics/sanitize.ts"
import { summarizeError } from "../../admin/display/errorSummary.ts"
import { formatAge } from "../../admin/display/format.ts"
import type { Problem } from "../../admin/shared/problem.ts"
import { type Output, writeLine } from "../terminal/output.ts"

/** Prints up to `errorLines` lines of the problem's error. */
export const writeProblem = (
  { _tag, description, error, job, messageId, remedy, startedAt }: Problem<string>,
  now: number,
  errorLines: number
): Effect.Effect<void, never, Output> => {
  const age = startedAt === undefined ? "" : ` for ${formatAge(startedAt, now)}`
  const details = error !== undefined && errorLines === 1
    ? [summarizeError(error)]
    : error?.split("\n", errorLines) ?? []
  if (messageId !== undefined) details.push(`Message: ${messageId}`)
  if (job !== undefined) details.push(`Job: ${quoteArgument(job.type.text)} ${quoteArgument(job.id.text)}`)
  details.push(`What to do: ${remedy}`)
  const lines = [`  ${_tag}${age}: ${description}`, ...details.map((line) => `    ${line}`)]
  return Effect.forEach(lines, writeLine, { discard: true })
}
