/**
 * Splits bulk work on jobs into batches, one transaction each, because a transaction is limited in size and time. It
 * has the limits of a batch, and the loop with which background work gets through all batches.
 */

import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import { cappedBackoff, type RetryOptions, retryUntilSuccess } from "../../base/background/backgroundLoop.ts"
import { BatchSize } from "../../base/runtime/batchSize.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import { isCausedByTransaction } from "../../store/transaction/failures/failures.ts"
import { transactReportingFailures } from "../../store/transaction/retries/retryLoop.ts"
import type { TransactionTarget } from "../../store/transaction/retries/transactionState.ts"

/** Maximum number of jobs that one transaction renews, checks, completes, releases or removes. */
export const MAX_BATCH_JOBS = 500

/** Maximum number of bytes that one batch writes. It is well below the transaction size limit. */
export const MAX_BATCH_BYTES = 2_000_000

/** Maximum number of jobs that one batch reads, including their parents. A transaction may last only five seconds. */
const MAX_BATCH_READS = 2_000

/** Tracks the reads and writes of a transaction that processes jobs one by one, and reports when it should stop. */
export class BatchBudget {
  #reads = 0
  #readBytes = 0
  readonly #tx: Attempt

  constructor(tx: Attempt) {
    this.#tx = tx
  }

  /** Counts one processed job and its parents. */
  recordJob(parentCount: number): void {
    this.#reads += 1 + parentCount
  }

  /** Counts job data that is read without being written. */
  recordData(bytes: number): void {
    this.#readBytes += bytes
  }

  get isExhausted(): boolean {
    return this.#reads >= MAX_BATCH_READS || this.#tx.size + this.#readBytes > MAX_BATCH_BYTES
  }
}

/** Returns whether a batch would fail again on a healthy store, or the store is closed. */
export const isPermanentFailure = (cause: Cause.Cause<BackendError>): boolean => {
  const error = cause.reasons.find(Cause.isFailReason)?.error
  return error === undefined || isCausedByTransaction(error) || error.reason._tag === "Closed"
}

/** The delay after a failed batch. It does not grow, because finding one bad job takes several failures in a row. */
const BATCH_RETRY = cappedBackoff("250 millis")

/** The position of a background scan. Its next batch ignores the first `skip` entries. */
export interface BatchCursor {
  readonly skip: number
}

/**
 * Runs one transaction per batch until `runBatch` returns no cursor. A failed batch is retried with a smaller size. A
 * single entry that fails permanently is skipped, so that it does not block the others.
 */
export const runBatches = Effect.fnUntraced(function*<Cursor extends BatchCursor>(
  target: TransactionTarget,
  options: RetryOptions & { readonly onStoreFailure?: () => void },
  cursor: Cursor,
  runBatch: (tx: Attempt, cursor: Cursor, limit: number) => Effect.Effect<Cursor | undefined>
) {
  const size = new BatchSize(MAX_BATCH_JOBS)
  const onError = (cause: Cause.Cause<BackendError>) =>
    Effect.sync(() => {
      if (size.limit === 1 && isPermanentFailure(cause)) cursor = { ...cursor, skip: cursor.skip + 1 }
      size.shrink()
    })
  const body = withAttempt((tx) => runBatch(tx, cursor, tx.pageSize(size.limit)))
  const run = Effect.onError(transactReportingFailures(target, body, () => options.onStoreFailure?.()), onError)
  const batch = retryUntilSuccess({ ...options, retry: BATCH_RETRY }, run)
  for (let next = yield* batch; next !== undefined; next = yield* batch) {
    cursor = next
    size.grow()
  }
})
