/** Constructors for `BackendError`, so that all drivers report a closed layer or a removed tenant in the same way. */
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

const TENANT_REMOVED = "TenantRemoved"

/** Creates the error for a transaction in a directory that does not exist. */
export const removedError = (): BackendError.BackendError =>
  backendError("Closed", "the tenant was removed. Build its layer again to use a new tenant at the same path", {
    code: TENANT_REMOVED
  })

export const isRemovedError = ({ reason }: BackendError.BackendError): boolean => reason.code === TENANT_REMOVED

/** Creates the error for an operation on a closed backend layer. */
export const closedError = (): BackendError.BackendError => backendError("Closed", "the store's scope is closed")
