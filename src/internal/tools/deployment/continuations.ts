/**
 * The part of `Deployment.check` for continuations (`onEnd`). An unfinished job or execution stores which message it
 * will send at its end, so the new code of the receiving server must still have that message and accept its payload.
 */
import type { ContinuationTarget } from "../../jobs/definition/continuation.ts"
import { validateContinuationTag, validateEncodedPayload } from "../../server/definition/declarations/continuations.ts"
import { RegisteredBehaviours } from "../../server/definition/model/registries.ts"
import { type Check, missingCode } from "./check.ts"
import { describeIgnored, toIgnoredProblems } from "./ignoredFields.ts"
import type { Problem } from "./report.ts"

/** `sender` names the job type or the workflow, and `end` is an encoded payload that it may send. */
export const checkRecipient = (
  { dryRun }: Check,
  { name, tag }: ContinuationTarget,
  sender: string,
  end: { readonly id: string; readonly outcome: unknown }
): Array<Problem> => {
  const messages = RegisteredBehaviours.get(dryRun, name)[0]?.behaviour.definition.messages
  if (messages === undefined) return [missingCode(name, `recipient for the continuation "${tag}"`, end.id)]
  const problem = messages.has(tag)
    ? validateContinuationTag(messages, tag) ?? validateEncodedPayload(messages, tag, end)
    : "the definition has no such message"
  const object = { kind: "continuation", name, example: end.id } as const
  const subject = `the end of ${sender} sends "${tag}"`
  if (problem !== undefined) return [{ ...object, cause: `${subject}: ${problem}` }]
  return toIgnoredProblems(object, describeIgnored(`${subject}: the payload`, messages.get(tag)!.payload, end))
}
