/** Reads or counts all rows under a prefix in one transaction, with limits that respect its five-second lifetime and memory. */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"

/** The size that a page of the check aims at. */
export const PAGE_BYTES = 4_000_000

export const ROWS_PER_READ = 1_000

/** Maximum number of rows, and of bytes, that are checked in one snapshot. */
const MAX_ROWS = 50_000
const MAX_BYTES = 50_000_000

/** Maximum number of rows that are counted in one range. */
export const MAX_COUNTED_ROWS = 100_000

export const sizeOfRows = (rows: ReadonlyArray<KeyValue>): number =>
  rows.reduce((sum, { key, value }) => sum + key.length + value.length, 0)

/**
 * Reads all rows under a prefix. Returns `undefined` if they exceed the limits. If a page ends inside `skippable`, the rest
 * of that range is left out, and `hasSkipped` is true.
 */
export const readAllRows = Effect.fnUntraced(function*(
  tx: Attempt,
  prefix: Uint8Array,
  skippable: Tuple.KeyRange
): Effect.fn.Return<{ readonly rows: ReadonlyArray<KeyValue>; readonly hasSkipped: boolean } | undefined> {
  const end = Ranges.endOf(prefix)
  const limit = tx.pageSize(ROWS_PER_READ)
  const rows: Array<KeyValue> = []
  let bytes = 0
  let hasSkipped = false
  for (let cursor = prefix;;) {
    const page = yield* tx.getRange(cursor, end, { limit, snapshot: true })
    bytes += sizeOfRows(page)
    rows.push(...page)
    if (page.length < limit) return { rows, hasSkipped }
    if (rows.length > MAX_ROWS || bytes > MAX_BYTES) return undefined
    cursor = Bytes.keyAfter(page.at(-1)!.key)
    if (Tuple.compareBytes(skippable.begin, cursor) < 0 && Tuple.compareBytes(cursor, skippable.end) < 0) {
      cursor = skippable.end
      hasSkipped = true
    }
  }
})

/**
 * Counts the values in a range, and holds only `limit` rows at a time. Adjacent rows with the same `keyOfValue` count once.
 * Returns `Infinity` if the rows exceed the limits.
 */
export const countValues = Effect.fnUntraced(function*(
  tx: Attempt,
  { begin, end }: Tuple.KeyRange,
  limit: number,
  keyOfValue: (key: Uint8Array) => Uint8Array = (key) => key
): Effect.fn.Return<number> {
  let count = 0
  let bytes = 0
  let previous: Uint8Array | undefined
  while (count <= MAX_COUNTED_ROWS && bytes <= MAX_BYTES) {
    const page = yield* tx.getRange(begin, end, { limit, snapshot: true })
    for (const row of page) {
      const key = keyOfValue(row.key)
      if (previous === undefined || !Tuple.equalsBytes(previous, key)) count++
      previous = key
    }
    if (page.length < limit) return count
    bytes += sizeOfRows(page)
    begin = Bytes.keyAfter(page.at(-1)!.key)
  }
  return Infinity
})
