/**
 * FoundationDB's error codes as reasons of a `BackendError`: what its `fdb_error_predicate` says can be run again is
 * retryable here, and what it says may be committed is so here.
 *
 * 1. `CommitUnknown` comes only from a commit that writes. The same codes from a read say that nothing was done.
 * 2. A code that is not known is `Unavailable`: running again is safe, and ends with the retry time limit.
 */
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import * as BackendError from "../../../BackendError.ts"
import { formatThrownMessage } from "../../diagnostics/formatError.ts"
import type { FdbError } from "./fdbModule.ts"

/** What the cluster was asked to do when it failed. */
export type FdbOperationKind = "read" | "commit" | "watch"

const TOO_OLD = 1007
const CONFLICT = 1020
const TIMED_OUT = 1031
const TOO_MANY_WATCHES = 1032
const DATABASE_LOCKED = 1038

/** Of a commit: its answer was lost, with its idempotency id, by its time limit, by an upgrade of the cluster. */
const COMMIT_UNKNOWN_CODES = new Set([1021, 1022, TIMED_OUT, 1039])

/** The transaction, or the operation, was cancelled: by its own end, or by the layer's. */
const CANCELLED_CODES = new Set([1025, 1101])

/** Keys, ranges and options that no cluster takes: a mistake of the caller. */
const isClientError = (code: number): boolean => code >= 2000 && code < 2100

const formatMessage = (cause: FdbError, hint: string): string => `${cause.message} (${cause.code}): ${hint}`

const isFdbError = (cause: unknown): cause is FdbError =>
  cause instanceof Error && typeof (cause as { readonly code?: unknown }).code === "number"

const commitUnknownReason = (fields: { readonly code: number; readonly cause: unknown }, text: string) =>
  new BackendError.CommitUnknown({ ...fields, message: `${text}: look whether it was applied before you run it again` })

const toReason = (cause: FdbError, kind: FdbOperationKind, elapsedMillis: number): BackendError.Reason => {
  const { code } = cause
  const fields = { code, cause }
  if (kind === "commit" && (COMMIT_UNKNOWN_CODES.has(code) || CANCELLED_CODES.has(code))) {
    return commitUnknownReason(fields, `${cause.message} (${code})`)
  }
  if (code === CONFLICT) {
    return new BackendError.Conflict({ ...fields, message: formatMessage(cause, "run it again") })
  }
  if (code === TOO_OLD || (code === TIMED_OUT && elapsedMillis > TRANSACTION_LIMIT_MILLIS)) {
    return new BackendError.TransactionTooOld({
      ...fields,
      message: formatMessage(cause, `a transaction has ${TRANSACTION_LIMIT_MILLIS} ms: run it again, or make it shorter`)
    })
  }
  if (CANCELLED_CODES.has(code)) return new BackendError.Closed({ ...fields, message: formatMessage(cause, "it has ended") })
  switch (code) {
    case 1036:
      return new BackendError.AccessedUnreadable({
        ...fields,
        message: formatMessage(cause, "what is written with a versionstamp is known only after the commit")
      })
    case 2101:
      return new BackendError.TransactionTooLarge({ ...fields, message: formatMessage(cause, "do the work in several") })
    case 2102:
      return new BackendError.KeyTooLarge({ ...fields, message: formatMessage(cause, "shorten the key's elements") })
    case 2103:
      return new BackendError.ValueTooLarge({ ...fields, message: formatMessage(cause, "split it over several keys") })
    case TOO_MANY_WATCHES:
      return new BackendError.Unavailable({ ...fields, message: formatMessage(cause, "raise the layer's option maxWatches") })
    case DATABASE_LOCKED:
      return new BackendError.Unavailable({
        ...fields,
        message: formatMessage(cause, "an operator has locked it; fdbcli shows why")
      })
  }
  if (isClientError(code)) {
    return new BackendError.InvalidArgument({ ...fields, message: formatMessage(cause, "the cluster does not take this") })
  }
  return new BackendError.Unavailable({
    ...fields,
    message: formatMessage(cause, "look at the cluster with fdbcli --exec status")
  })
}

/** The error of a failed operation of a transaction that had been reading for `elapsedMillis` when it asked. */
export const toBackendError = (cause: unknown, kind: FdbOperationKind, elapsedMillis = 0): BackendError.BackendError => {
  if (BackendError.isBackendError(cause)) return cause
  if (isFdbError(cause)) return new BackendError.BackendError({ reason: toReason(cause, kind, elapsedMillis) })
  return new BackendError.BackendError({
    reason: new BackendError.Unavailable({
      message: `the client of FoundationDB failed: ${formatThrownMessage(cause)}`,
      cause
    })
  })
}

/** The error of a connection that does not come about. */
export const toConnectError = (
  cause: unknown,
  clusterFile: string,
  timeoutMillis: number
): BackendError.BackendError => {
  if (BackendError.isBackendError(cause)) return cause
  const code = isFdbError(cause) ? cause.code : undefined
  const text = formatThrownMessage(cause)
  const fields = { cause, ...(code === undefined ? {} : { code }) }
  if (code === TIMED_OUT) {
    return new BackendError.BackendError({
      reason: new BackendError.Unavailable({
        ...fields,
        message:
          `FoundationDbBackend.layer: no cluster answered within ${timeoutMillis} ms through ${clusterFile}. Check ` +
          "that it runs, with fdbcli --exec status, and that the file names its coordinators"
      })
    })
  }
  if (code !== undefined && [1511, 1513, 1515, 1516, 2104].includes(code)) {
    return new BackendError.BackendError({
      reason: new BackendError.InvalidArgument({
        ...fields,
        message: `FoundationDbBackend.layer: ${text} (${code}): check ${clusterFile}. It is a line such as ` +
          "description:id@127.0.0.1:4500, copied from a server of the cluster"
      })
    })
  }
  return toBackendError(cause, "read")
}
