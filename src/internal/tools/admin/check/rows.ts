/**
 * Reads or counts all rows of a range for `Admin.tenants.check`, which can compare rows with a counter only within one
 * snapshot. A transaction lasts five seconds and memory is finite, so these functions give up on a large range, and the
 * check reports it as skipped.
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import { sameValue } from "../../../backend/shared/values.ts"
import { keyAfter } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"

/** The size that a page of the check aims at. */
export const PAGE_BYTES = 4_000_000

export const ROWS_PER_READ = 1_000

/** Maximum number of rows, and of bytes, that are checked in one snapshot. */
export const MAX_ROWS = 50_000
export const MAX_BYTES = 50_000_000

/** Maximum number of rows that are counted in one range. */
export const MAX_COUNTED_ROWS = 100_000

/** Index entries are small, so one read counts many. */
export const ENTRIES_PER_READ = 10_000

export const sizeOfRows = (rows: ReadonlyArray<KeyValue>): number =>
  rows.reduce((sum, { key, value }) => sum + key.length + value.length, 0)

/**
 * Passes each page of a range to `onPage`, which returns whether it accepts more. Returns `undefined` if it does not, or if the
 * rows exceed `MAX_BYTES`. If a page ends inside `skippable`, the rest of that range is left out, and `hasSkipped` is true.
 */
const readPages = Effect.fnUntraced(function*(
  tx: Attempt,
  { begin, end }: Tuple.KeyRange,
  { limit, skippable }: { readonly limit: number; readonly skippable?: Tuple.KeyRange },
  onPage: (page: ReadonlyArray<KeyValue>) => boolean
): Effect.fn.Return<{ readonly hasSkipped: boolean } | undefined> {
  let bytes = 0
  let hasSkipped = false
  for (let cursor = begin;;) {
    const page = yield* tx.getRange(cursor, end, { limit, snapshot: true })
    const acceptsMore = onPage(page)
    if (page.length < limit) return { hasSkipped }
    bytes += sizeOfRows(page)
    if (!acceptsMore || bytes > MAX_BYTES) return undefined
    cursor = keyAfter(page.at(-1)!.key)
    if (skippable && Tuple.compareBytes(skippable.begin, cursor) < 0 && Tuple.compareBytes(cursor, skippable.end) < 0) {
      cursor = skippable.end
      hasSkipped = true
    }
  }
})

/** Reads all rows under a prefix, except those that `readPages` skips. Returns `undefined` if they exceed the limits. */
export const readAllRows = Effect.fnUntraced(function*(tx: Attempt, prefix: Uint8Array, skippable: Tuple.KeyRange) {
  const range = { begin: prefix, end: Ranges.endOf(prefix) }
  const rows: Array<KeyValue> = []
  const read = yield* readPages(tx, range, { limit: tx.pageSize(ROWS_PER_READ), skippable }, (page) => {
    rows.push(...page)
    return rows.length <= MAX_ROWS
  })
  return read && { ...read, rows }
})

/**
 * Counts the values in a range, and holds only `limit` rows at a time. Adjacent rows with the same `keyOfValue` count once,
 * and rows without one do not count. Returns `Infinity` if the rows exceed the limits.
 */
export const countValues = Effect.fnUntraced(function*(
  tx: Attempt,
  range: Tuple.KeyRange,
  limit: number,
  keyOfValue: (key: Uint8Array, value: Uint8Array) => Uint8Array | undefined = (key) => key
): Effect.fn.Return<number> {
  let count = 0
  let previous: Uint8Array | undefined
  const read = yield* readPages(tx, range, { limit }, (page) => {
    for (const row of page) {
      const key = keyOfValue(row.key, row.value)
      if (key !== undefined && !sameValue(previous, key)) count++
      previous = key
    }
    return count <= MAX_COUNTED_ROWS
  })
  return read === undefined ? Infinity : count
})
