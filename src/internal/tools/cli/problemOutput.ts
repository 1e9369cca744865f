/** Prints a problem as indented lines. */
import * as Effect from "effect/Effect"
import type * as Admin from "../../../Admin.ts"
import { formatAge } from "../admin/format.ts"
import { type Output, quoteArgument, writeLine } from "./output.ts"

/** Prints up to `errorLines` lines of the problem's error. */
export const writeProblem = (
  { _tag, description, error, job, messageId, remedy, startedAt }: Admin.Problem<string>,
  now: number,
  errorLines: number
): Effect.Effect<void, never, Output> =>
  Effect.forEach(
    [
      `  ${_tag}${startedAt === undefined ? "" : ` for ${formatAge(startedAt, now)}`}: ${description}`,
      ...(error?.split("\n", errorLines) ?? []).map((line) => `    ${line}`),
      ...messageId === undefined ? [] : [`    Message: ${messageId}`],
      ...job === undefined ? [] : [`    Job: ${quoteArgument(job.type.text)} ${quoteArgument(job.id.text)}`],
      `    What to do: ${remedy}`
    ],
    writeLine,
    { discard: true }
  )
