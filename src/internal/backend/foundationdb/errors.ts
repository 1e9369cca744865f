/**
 * Maps FoundationDB error codes to `BackendError` reasons. Codes that `fdb_error_predicate` classifies as retryable or
 * maybe committed have the same classification here.
 *
 * 1. `CommitUnknown` occurs only for a commit that writes. For a read, the same codes mean that nothing was applied.
 * 2. An unrecognised code maps to `Unavailable`. Retrying it is safe, and the retry time limit bounds the retries.
 */
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import * as BackendError from "../../../BackendError.ts"
import { formatThrownMessage } from "../../base/diagnostics/formatError.ts"
import { isError } from "../../base/platform/realms.ts"
import { backendError, type ReasonTag } from "../shared/errors.ts"
import type { FdbError } from "./fdbModule.ts"

/** The kind of operation that failed. */
export type FdbOperationKind = "read" | "commit" | "watch"

const TOO_OLD = 1007
const CONFLICT = 1020
export const TIMED_OUT = 1031
const TOO_MANY_WATCHES = 1032
export const DATABASE_LOCKED = 1038
export const CLUSTER_VERSION_CHANGED = 1039

/**
 * Codes that leave a commit's result unknown: a lost response (1021, or 1022 with an idempotency id), a timeout, and a
 * cluster upgrade.
 */
const COMMIT_UNKNOWN_CODES = new Set([1021, 1022, TIMED_OUT, CLUSTER_VERSION_CHANGED])

/** Codes for a transaction or operation that was cancelled because the transaction or the backend layer closed. */
const CANCELLED_CODES = new Set([1025, 1101])

/** Returns whether the code reports a caller's mistake, such as an invalid key, range or option. */
const isClientError = (code: number): boolean => code >= 2000 && code < 2100

export const isFdbError = (cause: unknown): cause is FdbError =>
  isError(cause) && typeof (cause as { readonly code?: unknown }).code === "number"

type Diagnosis = readonly [tag: ReasonTag, hint: string]

const DIAGNOSES: Readonly<Record<number, Diagnosis>> = {
  [CONFLICT]: ["Conflict", "retry the transaction"],
  [TOO_OLD]: [
    "TransactionTooOld",
    `the transaction exceeded its limit of ${TRANSACTION_LIMIT_MILLIS} ms. Retry it or make it shorter`
  ],
  [TOO_MANY_WATCHES]: ["Unavailable", "raise the layer's maxWatches option"],
  [DATABASE_LOCKED]: [
    "Unavailable",
    "the database is locked by an operator or a restore. Wait for that to end, or use unlock in fdbcli"
  ],
  [TIMED_OUT]: [
    "Unavailable",
    "check the cluster with fdbcli --exec status, and that the client library has its minor version"
  ],
  1036: ["AccessedUnreadable", "a versionstamped key or value cannot be read before the commit"],
  2101: ["TransactionTooLarge", "split the work into several transactions"],
  2102: ["EntryTooLarge", "shorten the key's elements"],
  2103: ["EntryTooLarge", "split the value across several keys"]
}

const diagnose = (code: number, kind: FdbOperationKind, elapsedMillis: number): Diagnosis => {
  if (kind === "commit" && (COMMIT_UNKNOWN_CODES.has(code) || CANCELLED_CODES.has(code))) {
    return ["CommitUnknown", "the commit may have been applied. Check before you retry it"]
  }
  if (code === TIMED_OUT && elapsedMillis > TRANSACTION_LIMIT_MILLIS) return DIAGNOSES[TOO_OLD]!
  if (CANCELLED_CODES.has(code)) return ["Closed", "the transaction or the layer is closed"]
  if (isClientError(code)) return ["InvalidArgument", "the cluster rejected the request as invalid"]
  return DIAGNOSES[code] ?? ["Unavailable", "check the cluster with fdbcli --exec status"]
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
  if (isFdbError(cause)) {
    const [tag, hint] = diagnose(cause.code, kind, elapsedMillis)
    return backendError(tag, `${cause.message} (${cause.code}): ${hint}`, { code: cause.code, cause })
  }
  return backendError("Unavailable", `the FoundationDB client failed: ${formatThrownMessage(cause)}`, { cause })
}
