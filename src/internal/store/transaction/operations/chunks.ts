/**
 * Stores values of any length. A value is split into chunks that fit the store's value limit:
 *
 * ```
 * <key of the value> <number> <count>    chunk `number` of `count`, numbered from 1
 * ```
 *
 * 1. Every value has at least one chunk, and a short value is exactly one row.
 * 2. Both numbers are between 1 and 255, so they always occupy the last four bytes of a key. The reader therefore needs
 *    no knowledge of the value's key, and one range can hold many values.
 * 3. Every chunk carries the count, so the reader detects any missing chunk of a value that has others left.
 * 4. A value with another count has other keys. Clear the old value before writing one that may differ in length.
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import type { Page } from "../../../base/encoding/page.ts"
import { keyAfter, singleKeyRange } from "../../../base/encoding/singleKey.ts"
import { packTransient } from "../../../base/encoding/transientKeys.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import type { Attempt, ReadMode } from "../attempt/attempt.ts"
import { readResumably } from "../reads/resumableRead.ts"
import { nextEntryKey } from "./logCursor.ts"

/** Size in bytes of one chunk. It leaves room for a header within the store's value limit. */
export const CHUNK_BYTES = 90_000

/** The tuple type code of the integers from 1 to 255. A value with more chunks exceeds the transaction size limit. */
const ONE_BYTE_INTEGER = 0x15

const SUFFIX_BYTES = 4

/** A value that was read from its chunks. */
export interface ChunkedValue {
  /** The keys of the chunks, in order. There is at least one. */
  readonly keys: ReadonlyArray<Uint8Array>
  /** The value, or the chunks that remain of it if there is a `problem`. */
  readonly bytes: Uint8Array
  /** Describes the damage, or is `undefined` if the value is intact. */
  readonly problem: string | undefined
}

// --- writing ---

/** Returns the number of chunks of a value with `length` bytes. */
export const countChunks = (length: number): number => Math.max(1, Math.ceil(length / CHUNK_BYTES))

/** Returns the key of one chunk of the value at `key`. It must not outlive its transaction. */
export const chunkKey = (key: Uint8Array, number: number, count: number): Uint8Array =>
  packTransient([number, count], key)

/** Calls `set` with the key and the contents of each chunk of a value. */
export const split = (key: Uint8Array, bytes: Uint8Array, set: (key: Uint8Array, chunk: Uint8Array) => void): void => {
  const count = countChunks(bytes.length)
  for (let i = 0; i < count; i++) {
    set(chunkKey(key, i + 1, count), Bytes.readonlySlice(bytes, i * CHUNK_BYTES, (i + 1) * CHUNK_BYTES))
  }
}

/** Writes a value at `key`. It does not replace a value with another number of chunks, so `clear` that one first. */
export const write = (tx: Attempt, key: Uint8Array, bytes: Uint8Array): void =>
  split(key, bytes, (chunkKey, chunk) => tx.set(chunkKey, chunk))

/** The key of an appended value's first chunk. The store fills in the versionstamp at `position` when it commits. */
export interface AppendedKey {
  readonly bytes: Uint8Array
  readonly position: number
}

/**
 * Writes a value at `<prefix> <versionstamp>`, after the values of earlier commits and those that this transaction has
 * already appended.
 */
export const append = (tx: Attempt, prefix: Uint8Array, bytes: Uint8Array): AppendedKey => {
  const packed = nextEntryKey(tx, prefix)
  let first: Uint8Array | undefined
  split(packed.bytes, bytes, (chunkKey, chunk) => {
    first ??= chunkKey
    tx.setVersionstampedKey(chunkKey, packed.position, chunk)
  })
  return { bytes: first!, position: packed.position }
}

/** Clears the value at `key` without reading it. */
export const clear = (tx: Attempt, key: Uint8Array): void => tx.clearRange(key, Ranges.endOf(key))

/** Clears a value that `peek` returned. Adds read conflicts so that only one transaction can clear it. */
export const take = (tx: Attempt, value: ChunkedValue): void => {
  for (const key of value.keys) {
    tx.addReadConflict(singleKeyRange(key))
    tx.clear(key)
  }
}

// --- reading ---

const numberOf = (key: Uint8Array): number => key[key.length - 3]!
const countOf = (key: Uint8Array): number => key[key.length - 1]!

const isChunkKey = (key: Uint8Array): boolean => {
  const hasSuffix = key[key.length - 4] === ONE_BYTE_INTEGER && key[key.length - 2] === ONE_BYTE_INTEGER
  return hasSuffix && numberOf(key) >= 1 && numberOf(key) <= countOf(key)
}

/** Whether tuple elements have the form of a chunk's `<number> <count>`, and so take exactly four bytes. */
export const isSuffix = (elements: Tuple.Tuple): boolean =>
  elements.length === 2 && elements.every((n) => Number.isInteger(n) && Number(n) >= 1 && Number(n) <= 255)

/** Returns the key at which a value was written. For a row that is not a chunk, returns the row's key. */
export const keyOf = ({ keys: [key] }: Pick<ChunkedValue, "keys">): Uint8Array =>
  isChunkKey(key!) ? key!.subarray(0, -SUFFIX_BYTES) : key!

const belongsToValue = (first: Uint8Array, key: Uint8Array): boolean => {
  if (key.length !== first.length || !isChunkKey(key)) return false
  return countOf(key) === countOf(first) && Ranges.inSubtree(key, first.subarray(0, -SUFFIX_BYTES))
}

/** Whether the rows that were read reach the end of their range, or more rows may follow. */
export type Extent = "complete" | "partial"

/**
 * Joins ordered rows into at most `limit` values. Each row belongs to exactly one value, and a row that is not a chunk
 * is a damaged value of its own. If `extent` is `"partial"`, a last value whose remaining chunks may follow is omitted.
 */
export const assemble = (
  rows: ReadonlyArray<KeyValue>,
  extent: Extent = "complete",
  limit = Infinity
): Array<ChunkedValue> => {
  const values: Array<ChunkedValue> = []
  let start = 0
  while (start < rows.length && values.length < limit) {
    let end = start + 1
    const { key, value } = rows[start]!
    const count = countOf(key)
    if (!isChunkKey(key)) values.push({ keys: [key], bytes: value, problem: "its key is invalid" })
    else if (count === 1) values.push({ keys: [key], bytes: value, problem: undefined })
    else {
      while (end < rows.length && belongsToValue(key, rows[end]!.key)) end++
      const lacksLastChunk = numberOf(rows[end - 1]!.key) < count
      if (lacksLastChunk && end === rows.length && extent === "partial") break
      const chunks = rows.slice(start, end)
      values.push({
        keys: chunks.map((chunk) => chunk.key),
        bytes: Bytes.concatAll(chunks.map((chunk) => chunk.value)),
        problem: chunks.length === count ? undefined : `it has ${chunks.length} of ${count} chunks`
      })
    }
    start = end
  }
  return values
}

/** Joins all rows of one value. There must be at least one row. */
export const join = (rows: ReadonlyArray<KeyValue>): ChunkedValue => {
  const values = assemble(rows)
  return values.length === 1 ? values[0]! : {
    keys: rows.map((row) => row.key),
    bytes: Bytes.concatAll(rows.map((row) => row.value)),
    problem: "it has rows that are not its chunks"
  }
}

/** Reads the value at `key`. Returns `undefined` if it has no chunks. */
export const read = (
  tx: Attempt,
  key: Uint8Array,
  mode: ReadMode = "conflict"
): Effect.Effect<ChunkedValue | undefined> =>
  Effect.map(
    tx.getRange(key, Ranges.endOf(key), { snapshot: mode === "snapshot" }),
    (rows) => rows.length === 0 ? undefined : join(rows)
  )

/** Returns the bytes of a value. For a missing or damaged value, returns no bytes, which every decoder rejects. */
export const bytesIfIntact = (value: ChunkedValue | undefined): Uint8Array =>
  value === undefined || value.problem !== undefined ? new Uint8Array(0) : value.bytes

/**
 * Reads the first values of a range: at most `limit`, and at least one unless the range is empty. The result can be
 * shorter than `limit` although more values follow. Uses a snapshot read by default.
 *
 * `"appended"` says that `append` wrote the values, so that only their first chunks can change. A long value is then read
 * over as many attempts as it takes, and always with a snapshot read.
 */
export const peek = (
  tx: Attempt,
  { begin, end }: Tuple.KeyRange,
  limit: number,
  mode: ReadMode | "appended" = "snapshot"
): Effect.Effect<ReadonlyArray<ChunkedValue>> => {
  const snapshot = mode !== "conflict"
  const scan = (rowLimit: number): Effect.Effect<ReadonlyArray<ChunkedValue>> =>
    Effect.flatMapEager(tx.getRange(begin, end, { limit: rowLimit, snapshot }), (rows) => {
      const isEnd = rows.length < rowLimit
      const values = assemble(rows, isEnd ? "complete" : "partial", limit)
      if (values.length >= Math.min(limit, 1) || isEnd) return Effect.succeed(values)
      // The first value has more chunks than were requested, and its keys say how many.
      const { key } = rows[0]!
      if (mode !== "appended") return scan(Math.max(countOf(key), rowLimit + 1))
      const rest = { begin: keyAfter(key), end: Ranges.endOf(key.subarray(0, -SUFFIX_BYTES)) }
      const read = readResumably(tx, rest, { identity: [], decode: Effect.succeed })
      return Effect.map(read, (chunks) => assemble([rows[0]!, ...chunks], "complete", 1))
    })
  return scan(tx.pageSize(limit))
}

/** The `cursor` must satisfy `Cursor.isCursor`. */
export interface PageOptions {
  readonly limit: number
  readonly cursor?: string | undefined
}

/** Like `peek`, but for a list of the values under `prefix`. A second read shows whether another page follows. */
export const page = Effect.fnUntraced(function*<A>(
  tx: Attempt,
  prefix: Uint8Array,
  { cursor, limit }: PageOptions,
  decode: (value: ChunkedValue) => A
): Effect.fn.Return<Page<A>> {
  const range = Cursor.narrow(Tuple.range([], prefix), prefix, cursor)
  const values = yield* peek(tx, range, limit)
  const next = values.length === 0 ? undefined : keyAfter(values.at(-1)!.keys.at(-1)!)
  const hasMore = next !== undefined && (yield* tx.getRange(next, range.end, { limit: 1, snapshot: true })).length > 0
  return { items: values.map(decode), cursor: hasMore ? Cursor.encode(next, prefix) : undefined }
})
