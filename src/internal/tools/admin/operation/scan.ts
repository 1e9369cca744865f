/**
 * Reads the lists of tools in several transactions, one per page, because a list can be too long for one.
 *
 * A page must be read before its snapshot expires. On SQLite, while another process writes continuously, a snapshot
 * lasts only milliseconds. The page size therefore adapts: it shrinks after repeated retryable failures and grows after
 * each success.
 *
 * Each page is consistent, but the whole scan is not. An item that moves during the scan can be returned twice or
 * missed.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Stream from "effect/Stream"
import { BackendError } from "../../../../BackendError.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import type { Page } from "../../../base/encoding/page.ts"
import { BatchSize } from "../../../base/runtime/batchSize.ts"
import { CurrentTenant, type Tenant } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { transact } from "../../../store/transaction/retries/retryLoop.ts"

/** Number of transaction attempts before the page size is reduced. */
const ATTEMPTS_PER_PAGE_SIZE = 2

/**
 * The number of rows of a page whose details are read at a time. Concurrent reads share their round trips, so a page of the
 * default size takes as many as one row does.
 */
export const ROWS_AT_A_TIME = 100

/**
 * Returns how many transactions an operation runs at a time. On a remote store they share their round trips. On another, they
 * would only share the time that each has.
 */
export const transactionsAtATime: Effect.Effect<number, never, Tenant> = Effect.map(
  CurrentTenant,
  ({ backend }) => backend.isRemote ? 32 : 4
)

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
 */
export interface ScanPage<out Row> extends Page<Row> {
  /** The number of entries that were read for this page, including those that a filter excluded. */
  readonly scanned: number
}

/**
 * Reads one page of at most `limit` items from `cursor`, scanning at most `scanLimit` entries. `scanned` defaults to the
 * number of items.
 */
export type PageReader<Row, E, R = Transaction> = (
  limit: number,
  cursor: string | undefined,
  scanLimit: number
) => Effect.Effect<Page<Row> & { readonly scanned?: number }, E, R>

/** The start and the limits of a scan. The scan stops as soon as it reaches any limit. */
export interface ScanBounds {
  readonly cursor?: string | undefined
  readonly limit?: number
  readonly scanLimit?: number
  readonly timeLimitMillis?: number
}

/** A `PageReader` that runs its own transaction. */
export type PageSource<Row, E> = PageReader<Row, E | BackendError, Tenant>

/** Reads pages of at most `max` entries, or fewer while the store allows only short transactions. */
export const adaptively = <Row, E>(max: number, read: PageReader<Row, E>): PageSource<Row, E> => {
  const pageSize = new BatchSize(max)
  return (limit, cursor, scanLimit) =>
    readAdaptively(pageSize, (size) => read(Math.min(size, limit), cursor, Math.min(size, scanLimit)))
}

/** Reads pages and merges them into a single page, until the list ends or one of the given bounds is reached. */
export const collect = Effect.fnUntraced(function*<Row, E>(
  source: PageSource<Row, E>,
  { cursor, limit = Infinity, scanLimit = Infinity, timeLimitMillis = Infinity }: ScanBounds
): Effect.fn.Return<ScanPage<Row>, E | BackendError, Tenant> {
  const deadline = (yield* Clock.currentTimeMillis) + timeLimitMillis
  const items: Array<Row> = []
  let scanned = 0
  for (;;) {
    const page = yield* source(limit - items.length, cursor, scanLimit - scanned)
    items.push(...page.items)
    scanned += page.scanned ?? page.items.length
    cursor = page.cursor
    const isDone = cursor === undefined || items.length >= limit || scanned >= scanLimit
    if (isDone || (yield* Clock.currentTimeMillis) >= deadline) return { items, scanned, cursor }
  }
})

/** Streams the rows from a cursor on, in pages of at most `limit` rows. */
export const streamRows = <Row, E>(source: PageSource<Row, E>, limit: number, start?: string) =>
  Stream.paginate(
    start,
    (position) =>
      Effect.map(
        source(limit, position, limit),
        ({ cursor, items }) => [items, Option.fromUndefinedOr(cursor)] as const
      )
  )

/** Streams all rows, in pages of at most `max`, and passes the number of entries that it has read so far to `onProgress`. */
export const examineAll = <Row, E>(
  max: number,
  read: PageReader<Row, E>,
  onProgress: (examined: number) => void
): Stream.Stream<Row, E | BackendError, Tenant> =>
  Stream.suspend(() => {
    const source = adaptively(max, read)
    let examined = 0
    const count = ({ items, scanned = items.length }: Page<Row> & { readonly scanned?: number }) =>
      Effect.sync(() => onProgress(examined += scanned))
    return streamRows((...bounds) => Effect.tap(source(...bounds), count), max)
  })
