/**
 * Walks over what is longer than one transaction: page by page, each a transaction of its own, as long as the store lets one
 * see a single state. Beside a process that writes to the same file of SQLite without a pause that is some milliseconds: a
 * page that met another state is tried again, and becomes shorter; one that came through makes the next one longer.
 *
 * A page holds for its own moment. What moves while a walk goes on can be seen twice or not at all.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Stream from "effect/Stream"
import { BackendError } from "../../../BackendError.ts"
import type { Tenant } from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import { isInstanceOf } from "../../diagnostics/formatValue.ts"
import { CurrentTenant, type TenantRuntime } from "../../tenant/service.ts"
import type { Page } from "../../encoding/page.ts"
import { transact } from "../../transaction/retryLoop.ts"

/** So often a page meets another state before a shorter one is tried. */
const ATTEMPTS_PER_PAGE_SIZE = 3

/** The rows of a page, as the walk has learned them. */
export class AdaptivePageSize {
  current: number
  readonly #max: number

  constructor(max: number) {
    this.current = this.#max = max
  }

  shrink(): void {
    this.current = Math.max(1, Math.floor(this.current / 4))
  }

  grow(): void {
    this.current = Math.min(this.#max, this.current + Math.ceil(this.current / 4))
  }
}

export const isTooOld = (error: unknown): boolean =>
  isInstanceOf(error, BackendError) && error.reason._tag === "TransactionTooOld"

/** Runs a page with as many rows as come through; one of a single row is tried for as long as any transaction. */
export const readAdaptively = <A, E>(
  tenant: TenantRuntime,
  pageSize: AdaptivePageSize,
  readPage: (size: number) => Effect.Effect<A, E, Transaction>
): Effect.Effect<A, E | BackendError> =>
  Effect.suspend((): Effect.Effect<A, E | BackendError> => {
    const { current } = pageSize
    const run = transact(tenant, readPage(current), current === 1 ? {} : { maxAttempts: ATTEMPTS_PER_PAGE_SIZE })
    return Effect.catch(Effect.tap(run, () => Effect.sync(() => pageSize.grow())), (error) => {
      if (current === 1 || !(isInstanceOf(error, BackendError) && error.isRetryable)) return Effect.fail(error)
      pageSize.shrink()
      return readAdaptively(tenant, pageSize, readPage)
    })
  })

/** The rows of a page where its options name a number, too: what is none is refused as it is. */
export const capLimit = (requested: number | undefined, size: number): number =>
  requested === undefined || Number.isInteger(requested) && requested > size ? size : requested

/** What a page gives: rows, and where the following one begins. */
export interface ScanPage<out Row> extends Page<Row> {
  /** The number of entries that were read for this page, including those that a filter excluded. */
  readonly scanned: number
}

/** A page of so many rows at the most, behind a cursor, of so many looks where rows are chosen among others. */
export type PageReader<Row, E> = (
  limit: number,
  cursor: string | undefined,
  scanLimit: number
) => Effect.Effect<ScanPage<Row>, E, Transaction>

/** Until where a walk goes, whatever it has found. */
export interface ScanBounds {
  readonly limit: number
  readonly scanLimit: number
  readonly timeLimitMillis: number
}

/** Pages as one: so many rows, or what was found until enough was looked at, or enough time has passed. */
export const collectPages = Effect.fnUntraced(function*<Row, E>(
  tenant: TenantRuntime,
  pageSize: AdaptivePageSize,
  readPage: PageReader<Row, E>,
  { cursor: start, limit, scanLimit, timeLimitMillis }: ScanBounds & { readonly cursor: string | undefined }
): Effect.fn.Return<ScanPage<Row>, E | BackendError> {
  const deadline = (yield* Clock.currentTimeMillis) + timeLimitMillis
  const items: Array<Row> = []
  let scanned = 0
  let cursor = start
  do {
    const [itemsLeft, scansLeft, position] = [limit - items.length, scanLimit - scanned, cursor]
    const result: ScanPage<Row> = yield* readAdaptively(
      tenant,
      pageSize,
      (size) => readPage(Math.min(size, itemsLeft), position, Math.min(size, scansLeft))
    )
    items.push(...result.items)
    scanned += result.scanned
    cursor = result.cursor
  } while (cursor !== undefined && items.length < limit && scanned < scanLimit && (yield* Clock.currentTimeMillis) < deadline)
  return { items, scanned, cursor }
})

/** All of a list, page by page. */
export const streamPages = <Row, E>(
  max: number,
  readPage: PageReader<Row, E>
): Stream.Stream<Row, E | BackendError, Tenant> =>
  Stream.unwrap(Effect.map(CurrentTenant, (tenant) => {
    const pageSize = new AdaptivePageSize(max)
    return Stream.paginate(undefined as string | undefined, (position) =>
      Effect.map(
        readAdaptively(tenant, pageSize, (size) => readPage(size, position, size)),
        ({ cursor, items }) => [items, cursor === undefined ? Option.none() : Option.some(cursor)] as const
      ))
  }))
