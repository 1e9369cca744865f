/**
 * Maps FoundationDB error codes to `BackendError` reasons. Codes that `fdb_error_predicate` classifies as retryable or
 * maybe committed have the same classification here.
 *
 * 1. `CommitUnknown` occurs only for a commit that writes. For a read, the same codes mean that nothing was applied.
 * 2. An unrecognised code maps to `Unavailable`. Retrying it is safe, and the retry time limit bounds the retries.
 */
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import * as BackendError from "../../../BackendError.ts"
import { formatThrownMessage } from "../../diagnostics/formatError.ts"
import type { FdbError } from "./fdbModule.ts"

/** The kind of operation that failed. */
export type FdbOperationKind = "read" | "commit" | "watch"

const TOO_OLD = 1007
const CONFLICT = 1020
const TIMED_OUT = 1031
const TOO_MANY_WATCHES = 1032
export const DATABASE_LOCKED = 1038

/**
 * Codes that leave a commit's result unknown: a lost response (1021, or 1022 with an idempotency id), a timeout, and a
 * cluster upgrade (1039).
 */
const COMMIT_UNKNOWN_CODES = new Set([1021, 1022, TIMED_OUT, 1039])

/** Codes for a transaction or operation that was cancelled because the transaction or the backend layer closed. */
const CANCELLED_CODES = new Set([1025, 1101])

/** Returns whether the code reports a caller's mistake, such as an invalid key, range or option. */
const isClientError = (code: number): boolean => code >= 2000 && code < 2100

const formatMessage = (cause: FdbError, hint: string): string => `${cause.message} (${cause.code}): ${hint}`

const isFdbError = (cause: unknown): cause is FdbError =>
  cause instanceof Error && typeof (cause as { readonly code?: unknown }).code === "number"

const commitUnknownReason = (fields: { readonly code: number; readonly cause: unknown }, text: string) =>
  new BackendError.CommitUnknown({
    ...fields,
    message: `${text}: the commit may have been applied. Check before you retry it`
  })

const toReason = (cause: FdbError, kind: FdbOperationKind, elapsedMillis: number): BackendError.Reason => {
  const { code } = cause
  const fields = { code, cause }
  if (kind === "commit" && (COMMIT_UNKNOWN_CODES.has(code) || CANCELLED_CODES.has(code))) {
    return commitUnknownReason(fields, `${cause.message} (${code})`)
  }
  if (code === CONFLICT) {
    return new BackendError.Conflict({ ...fields, message: formatMessage(cause, "retry the transaction") })
  }
  if (code === TOO_OLD || (code === TIMED_OUT && elapsedMillis > TRANSACTION_LIMIT_MILLIS)) {
    return new BackendError.TransactionTooOld({
      ...fields,
      message: formatMessage(
        cause,
        `the transaction exceeded its limit of ${TRANSACTION_LIMIT_MILLIS} ms. Retry it or make it shorter`
      )
    })
  }
  if (CANCELLED_CODES.has(code)) {
    return new BackendError.Closed({
      ...fields,
      message: formatMessage(cause, "the transaction or the layer is closed")
    })
  }
  switch (code) {
    case 1036:
      return new BackendError.AccessedUnreadable({
        ...fields,
        message: formatMessage(cause, "a versionstamped key or value cannot be read before the commit")
      })
    case 2101:
      return new BackendError.TransactionTooLarge({
        ...fields,
        message: formatMessage(cause, "split the work into several transactions")
      })
    case 2102:
      return new BackendError.KeyTooLarge({ ...fields, message: formatMessage(cause, "shorten the key's elements") })
    case 2103:
      return new BackendError.ValueTooLarge({
        ...fields,
        message: formatMessage(cause, "split the value across several keys")
      })
    case TOO_MANY_WATCHES:
      return new BackendError.Unavailable({
        ...fields,
        message: formatMessage(cause, "raise the layer's maxWatches option")
      })
    case DATABASE_LOCKED:
      return new BackendError.Unavailable({
        ...fields,
        message: formatMessage(cause, "an operator has locked the database. Use fdbcli for details")
      })
  }
  if (isClientError(code)) {
    return new BackendError.InvalidArgument({
      ...fields,
      message: formatMessage(cause, "the cluster rejected the request as invalid")
    })
  }
  return new BackendError.Unavailable({
    ...fields,
    message: formatMessage(cause, "check the cluster with fdbcli --exec status")
  })
}

/**
 * Converts any thrown value to a `BackendError`. `elapsedMillis` is the time from the transaction's first read to the
 * start of the failed operation.
 */
export const toBackendError = (
  cause: unknown,
  kind: FdbOperationKind,
  elapsedMillis = 0
): BackendError.BackendError => {
  if (BackendError.isBackendError(cause)) return cause
  if (isFdbError(cause)) return new BackendError.BackendError({ reason: toReason(cause, kind, elapsedMillis) })
  return new BackendError.BackendError({
    reason: new BackendError.Unavailable({
      message: `the FoundationDB client failed: ${formatThrownMessage(cause)}`,
      cause
    })
  })
}

/** Converts a failure to connect to a `BackendError`. */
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
          `FoundationDbBackend.layer: no cluster responded within ${timeoutMillis} ms using ${clusterFile}. Check ` +
          "that the cluster is running (fdbcli --exec status) and that the file lists its coordinators"
      })
    })
  }
  if (code !== undefined && [1511, 1513, 1515, 1516, 2104].includes(code)) {
    return new BackendError.BackendError({
      reason: new BackendError.InvalidArgument({
        ...fields,
        message: `FoundationDbBackend.layer: ${text} (${code}): check ${clusterFile}. It must contain a line such as ` +
          "description:id@127.0.0.1:4500, copied from one of the cluster's servers"
      })
    })
  }
  return toBackendError(cause, "read")
}
