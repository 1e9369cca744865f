/**
 * The error of a job whose parent did not finish. It names a chain of parents.
 *
 * For example: `parent job 2 of type "resize" is dead: parent job 1 of type "upload" was removed`.
 */
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import type { JobOutcome, ParentRef } from "./parents.ts"
import { truncateError } from "./row.ts"

export const formatParentFailure = ({ id, type }: ParentRef, { error, state }: JobOutcome): string => {
  const parent = `parent job ${formatElement(id)} of type ${formatElement(type)}`
  // In a chain of dependents, each error quotes the parent's error. Truncate the result to bound its length.
  return state === "removed" ? `${parent} was removed` : truncateError(`${parent} is dead: ${error}`)
}
