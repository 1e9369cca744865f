/**
 * How a job ends whose parent did not finish: it is cancelled if the parent was, and otherwise dead. Its error names a
 * chain of parents.
 *
 * For example: `parent job 2 of type "resize" is dead: parent job 1 of type "upload" was removed`.
 */
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { isCancel, type JobOutcome, type ParentRef } from "./parents.ts"
import { truncateError } from "./row.ts"

export interface ParentFailure {
  readonly error: string
  readonly isCancelled: boolean
}

export const toParentFailure = ({ id, type }: ParentRef, outcome: JobOutcome): ParentFailure => {
  const parent = `parent job ${formatElement(id)} of type ${formatElement(type)}`
  if (outcome.state === "removed") return { error: `${parent} was removed`, isCancelled: false }
  if (isCancel(outcome)) return { error: `${parent} was cancelled`, isCancelled: true }
  // In a chain of dependents, each error quotes the parent's error. Truncate the result to bound its length.
  return { error: truncateError(`${parent} is dead: ${outcome.error}`), isCancelled: false }
}
