/**
 * Scans that span several transactions, one per page.
 *
 * A page must be read before its snapshot expires. On SQLite, while another process writes continuously, a snapshot
 * lasts only milliseconds. The page size therefore adapts: it shrinks after repeated retryable failures and grows after
 * each success.
 *
 * Each page is consistent, but the whole scan is not. An item that moves during the scan can be returned twice or
 * missed.
 */
import * as Effect from "effect/Effect"
import { BackendError } from "../../../BackendError.ts"
import type { Transaction } from "../../../Transaction.ts"
import { isInstanceOf } from "../../base/diagnostics/formatValue.ts"
import type { Page } from "../../base/encoding/page.ts"
import type { BatchSize } from "../../base/runtime/batchSize.ts"
import { CurrentTenant } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { transact } from "../../store/transaction/retryLoop.ts"
import { withAttempt } from "../../store/transaction/service.ts"

/** Number of transaction attempts before the page size is reduced. */
const ATTEMPTS_PER_PAGE_SIZE = 2

/** Runs one transaction of an operation that owns its transactions. */
export const runTransaction = <A, E>(body: (tx: Attempt) => Effect.Effect<A, E, Transaction>) =>
  Effect.flatMap(CurrentTenant, (tenant) => transact(tenant, withAttempt(body)))

export const isTooOld = (error: unknown): boolean =>
  isInstanceOf(error, BackendError) && error.reason._tag === "TransactionTooOld"

/**
 * Reads one page, and retries with a smaller size on retryable errors. A page of size 1 is retried like any other
 * transaction.
 */
export const readAdaptively = <A, E>(
  pageSize: BatchSize,
  readPage: (size: number) => Effect.Effect<A, E, Transaction>
) =>
  Effect.flatMap(CurrentTenant, (tenant) =>
    pageSize.fit(
      (size) => transact(tenant, readPage(size), size === 1 ? {} : { maxAttempts: ATTEMPTS_PER_PAGE_SIZE }),
      (error) => isInstanceOf(error, BackendError) && error.isRetryable
    ))

/**
 * A `Page` that also reports how many entries were scanned. It can be empty and still have a `cursor`.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface ScanPage<out Row> extends Page<Row> {
  /** The number of entries that were read for this page, including those that a filter excluded. */
  readonly scanned: number
}

/**
 * Reads one page of at most `limit` items from `cursor`, scanning at most `scanLimit` entries. `scanned` defaults to the
 * number of items.
 */
export type PageReader<Row, E> = (
  limit: number,
  cursor: string | undefined,
  scanLimit: number
) => Effect.Effect<Page<Row> & { readonly scanned?: number }, E, Transaction>

/** The start and the limits of a scan. The scan stops as soon as it reaches any limit. */
export interface ScanBounds {
  readonly cursor?: string | undefined
  readonly limit?: number
  readonly scanLimit?: number
  readonly timeLimitMillis?: number
}
