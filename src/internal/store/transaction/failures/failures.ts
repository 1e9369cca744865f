/**
 * Tells the failures that a transaction causes from those of the store. Only the former may count against the message
 * or job that the transaction handles. An outage would otherwise turn healthy messages into dead letters.
 */
import * as Effect from "effect/Effect"
import { BackendError, InvalidArgument, isBackendError, type Reason } from "../../../../BackendError.ts"
import { backendError } from "../../../backend/shared/errors.ts"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import { sharedValue } from "../../../base/platform/acrossCopies.ts"

const LIMIT_REASONS: ReadonlySet<Reason["_tag"]> = new Set([
  "EntryTooLarge",
  "TransactionTooLarge",
  "AccessedUnreadable"
])

/** Ends the error for a transaction that does too much. */
export const SPLIT_ADVICE = "Split the work into several transactions. To import data, run one transaction for each " +
  "batch of about 500 servers or 1,000 jobs (see the guide to transactions)"

/**
 * The errors of the library's own checks. Their reason does not identify them: a driver also reports `InvalidArgument`,
 * for example for a missing privilege.
 */
const rejections = sharedValue("rejectedCommits", () => new WeakSet<BackendError>())

/** Creates the error for an operation that the library rejects before it reaches the store. */
export const rejection = (reason: Reason): BackendError => {
  const error = new BackendError({ reason })
  if (reason._tag === "InvalidArgument") rejections.add(error)
  return error
}

/** Unwinds the body of an attempt that has recorded a failure. The retry loop uses that failure, and not the defect. */
export const abortBody = (tx: { readonly failure: BackendError | undefined }): Effect.Effect<never> =>
  Effect.die(tx.failure)

/** Unwinds the body if its attempt has failed. A write only records its failure, so this follows an operation's writes. */
export const dieIfAborted = (tx: { readonly failure: BackendError | undefined }): Effect.Effect<void> =>
  tx.failure === undefined ? Effect.void : abortBody(tx)

/**
 * Converts a commit's error for another transaction that only waited for that commit. The waiter has written nothing,
 * so it gets `Unavailable` instead of an unknown result.
 */
export const toWaiterError = (error: BackendError): BackendError =>
  error.isMaybeCommitted
    ? backendError("Unavailable", "the store does not acknowledge commits", { cause: error })
    : error

/** The reason for a key that cannot be encoded. */
export class UnencodableKey extends InvalidArgument {}

/** Returns whether a value is the error for data that no store accepts, as opposed to a mistake in the code. */
export const isUnstorable = (error: unknown): boolean =>
  isBackendError(error) && (error.reason._tag.endsWith("TooLarge") || isInstanceOf(error.reason, UnencodableKey))

/** Returns whether the operations of a transaction caused an error, so that it would fail on a healthy store too. */
export const isCausedByTransaction = (error: BackendError): boolean =>
  LIMIT_REASONS.has(error.reason._tag) || rejections.has(error)

/**
 * Returns whether a value is the error of a store that is unavailable or refuses an operation. Conflicts and expired
 * snapshots depend on the transaction as well, and are not such errors.
 */
export const isStoreFailure = (error: unknown): boolean =>
  isBackendError(error) && !isConflict(error) && !exceedsStoreLimits(error) && !isGateClosed(error)

/** Returns whether the store has not answered. An answer, such as a refusal, has one of the store's codes. */
export const isLostQuery = ({ reason }: BackendError): boolean =>
  (reason._tag === "Unavailable" || reason._tag === "CommitUnknown") && reason.code === undefined

/**
 * Returns whether a value is the error of a transaction that gave up under contention, which is not its handler's
 * fault.
 */
export const isConflict = (error: unknown): boolean => isBackendError(error) && error.reason._tag === "Conflict"

/** Returns whether an error is the rejection of a new request, which must not be retried at once. */
export const isTooManyRequests = (error: BackendError): boolean => error.reason._tag === "TooManyRequests"

/**
 * The code of the `Unavailable` with which a paused tenant, or a process with a wrong clock, refuses work
 * (`store/tenant/workGate.ts`).
 */
export const GATE_CLOSED = "WorkStopped"

/**
 * Returns whether a value is an error with the code `GATE_CLOSED`. It says nothing about the store, and outlasts any
 * retry.
 */
export const isGateClosed = (error: unknown): boolean => isBackendError(error) && error.reason.code === GATE_CLOSED

/** Returns whether an error says that the store is closed to processes for a migration, or has another format. */
export const isFormatMismatch = (error: BackendError): boolean => error.reason._tag === "FormatMismatch"

/** Returns whether waiting for the store cannot help. Such an error ends a stream that resumes after any other. */
export const isPermanentFailure = (error: BackendError): boolean =>
  isCausedByTransaction(error) || ["Closed", "Corrupt", "FormatMismatch"].includes(error.reason._tag)

/** Returns whether a transaction that does less could succeed: the store rejected its contents, or it took too long. */
export const exceedsStoreLimits = (error: BackendError): boolean =>
  isCausedByTransaction(error) || error.reason._tag === "TransactionTooOld"
