/**
 * How operations accept and print the name of a job type. Durable actions and workflow executions also run as jobs, and
 * the name of such a type tells its owner.
 */
import * as Result from "effect/Result"
import * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { MAX_TYPE_BYTES } from "../../../jobs/definition/model.ts"
import { parseActionJobType } from "../../../server/features/outbox/storage.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { jobTypeOf } from "../../../workflows/storage/stateMachine.ts"
import { printElement } from "../display/tupleSyntax.ts"
import * as Input from "../operation/input.ts"
import { isJobTypeStored } from "../operation/nameLookup.ts"

const anyJobType = Input.fromValidator<Tuple.Element>(
  (type) => {
    const packed = type === undefined ? undefined : Tuple.packResult([type as Tuple.Element])
    if (packed === undefined || Result.isFailure(packed)) return "must be a tuple element"
    const { length } = packed.success
    return length > MAX_TYPE_BYTES
      ? `has ${length} bytes, which exceeds the limit of ${MAX_TYPE_BYTES} bytes`
      : undefined
  },
  "element",
  "Job type, such as mail, 7 or [\"mail\",\"de\"]"
)

export const jobType = Input.matching(
  anyJobType,
  (type) => withAttempt((tx) => isJobTypeStored(tx, type))
)

export interface OfType {
  readonly type: Tuple.Element
}

/** The arguments of an operation on all jobs of a type. */
export const JOB_TYPE = [["type", jobType]] as const

/** Returns the name of the workflow whose executions run as jobs of this type. */
export const workflowOf = (type: Tuple.Element): string | undefined => {
  const name = Array.isArray(type) ? type[1] : undefined
  return typeof name === "string" && printElement(jobTypeOf(name)) === printElement(type) ? name : undefined
}

/** Names a job type in a sentence. A type that the library has made is named after its workflow or durable action. */
export const describeType = (type: Tuple.Element): string => {
  const action = parseActionJobType(type)
  return action ? sanitizeText(`${action.name}.${action.tag}`) : printElement(workflowOf(type) ?? type)
}
