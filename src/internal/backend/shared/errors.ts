/** Creates the errors of stores. */
import * as BackendError from "../../../BackendError.ts"

export type ReasonTag = BackendError.Reason["_tag"]

/** Creates a `BackendError` with the reason that `tag` names. */
export const backendError = (
  tag: ReasonTag,
  message: string,
  details?: Pick<BackendError.Reason, "cause" | "code">
): BackendError.BackendError =>
  // oxlint-disable-next-line import/namespace -- the type of `tag` guarantees that the class exists
  new BackendError.BackendError({ reason: new BackendError[tag]({ message, ...details }) })

/** Creates the error for an operation on a closed backend layer. */
export const closedError = (): BackendError.BackendError => backendError("Closed", "the store's scope is closed")
