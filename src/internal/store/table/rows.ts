/**
 * Reads and writes the rows of one table (`table.ts`) under one key prefix, so that features use typed keys and values
 * instead of bytes. A read never fails on stored bytes: it returns a `Damaged` row, and the caller decides whether to
 * skip it, delete it or fail. A read adds a read conflict unless it asks for a snapshot. A table can have _chunked_
 * values, each of which is split over several stored keys so that it can have any length.
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Counters from "../../base/encoding/counters.ts"
import * as Cursor from "../../base/encoding/cursor.ts"
import type { Page } from "../../base/encoding/page.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { packTransient } from "../../base/encoding/transientKeys.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { mapRead } from "../../base/runtime/eager.ts"
import type { Attempt, ReadMode } from "../transaction/attempt/attempt.ts"
import * as Chunks from "../transaction/operations/chunks.ts"
import * as Key from "./key.ts"
import type * as Value from "./value.ts"

interface StoredRow {
  /** The stored key. For a chunked value, it is the key of the first chunk that exists. */
  readonly rawKey: Uint8Array
  readonly chunkKeys: ReadonlyArray<Uint8Array> | undefined
}

export interface Intact<out K, out V> extends StoredRow {
  readonly key: K
  readonly value: V
  readonly damage: undefined
}

export interface Damaged<out K> extends StoredRow {
  /** It is `undefined` if the key itself does not match the table. */
  readonly key: K | undefined
  readonly value: undefined
  readonly damage: { readonly kind: "chunks" | "unreadable"; readonly problem: string }
}

export type Row<K, V> = Intact<K, V> | Damaged<K>

export const isIntact = <K, V>(row: Row<K, V>): row is Intact<K, V> => row.damage === undefined

/** Selects rows by the first elements of their keys. `from`, `after` and `before` take precedence over `within`. */
export interface Bounds<K extends Tuple.Tuple> {
  /** Only the keys that begin with these elements. */
  readonly within?: Key.Prefix<K> | undefined
  /** Begins at the first key that has these elements. */
  readonly from?: Key.Prefix<K> | undefined
  /** Begins after the last key that has these elements. */
  readonly after?: Key.Prefix<K> | undefined
  /** Ends before the first key that has these elements. */
  readonly before?: Key.Prefix<K> | undefined
  /** Stored keys, for a scan that keeps its position. They take precedence over the other bounds. */
  readonly begin?: Uint8Array | undefined
  readonly end?: Uint8Array | undefined
}

export interface RangeOptions<K extends Tuple.Tuple> extends Bounds<K> {
  readonly limit?: number | undefined
  /**
   * For chunked values, only `range` supports it. `limit` then counts chunks, and a value that the limit cuts off is
   * `Damaged`.
   */
  readonly reverse?: boolean | undefined
  readonly snapshot?: boolean | undefined
}

export interface PageOptions<K extends Tuple.Tuple> extends RangeOptions<K> {
  readonly limit: number
  /** It must satisfy `Cursor.isCursor`. */
  readonly cursor?: string | undefined
}

/** What the rows need to know of their table. */
export interface Shape<V> {
  readonly columns: Key.Columns
  readonly value: Value.Codec<V>
  /** Whether transactions look up the same key repeatedly, so that its string form is cached (`Bytes.intern`). */
  readonly isHot: boolean
}

const unreadable = (problem = "it cannot be decoded") => ({ kind: "unreadable", problem }) as const
const INVALID_KEY = unreadable("its key is invalid")

export class Rows<K extends Tuple.Tuple, V> {
  readonly table: Shape<V>
  /** The prefix of all keys. In a table without key columns, it is the key of the only row. */
  readonly prefix: Uint8Array

  constructor(table: Shape<V>, prefix: Uint8Array) {
    this.table = table
    this.prefix = prefix
  }

  // --- keys ---

  /** Returns the stored key of a row, or the prefix of the rows whose keys begin with these elements. */
  pack(key: Key.Prefix<K>): Uint8Array {
    const { columns, isHot } = this.table
    if (key.length === 0) return this.prefix
    const packed = columns[key.length - 1]!.isRaw
      ? Bytes.concat(Tuple.pack(key.slice(0, -1), this.prefix), (key as Tuple.Tuple).at(-1) as Uint8Array)
      : Tuple.pack(key, this.prefix)
    return isHot ? Bytes.intern(packed) : packed
  }

  /** Decodes a key that begins with `prefix`. Returns `undefined` if it does not match the table. */
  unpack(rawKey: Uint8Array): K | undefined {
    return Key.unpackAll(this.table.columns, rawKey, this.prefix.length) as K | undefined
  }

  bounds(bounds: Bounds<K> = {}): Tuple.KeyRange {
    const prefix = bounds.within === undefined ? this.prefix : this.pack(bounds.within)
    return { begin: this.#beginOf(bounds, prefix), end: this.#endOf(bounds, prefix) }
  }

  #beginOf({ after, begin, from, within }: Bounds<K>, prefix: Uint8Array): Uint8Array {
    if (begin !== undefined) return begin
    if (from !== undefined) return this.pack(from)
    if (after !== undefined) return Ranges.endOf(this.pack(after))
    // The bare prefix of a table can be the only row of another table, so it is left out unless it is a whole key.
    const isWholeKey = (within?.length ?? 0) === this.table.columns.length
    return isWholeKey ? prefix : keyAfter(prefix)
  }

  #endOf({ before, end }: Bounds<K>, prefix: Uint8Array): Uint8Array {
    if (end !== undefined) return end
    return before === undefined ? Ranges.endOf(prefix) : this.pack(before)
  }

  /** Like `pack`, for a whole key that does not outlive its transaction. */
  #keyOf(key: K): Uint8Array {
    if (key.length === 0 || this.table.columns.at(-1)!.isRaw) return this.pack(key as Tuple.Tuple as Key.Prefix<K>)
    const packed = packTransient(key, this.prefix)
    return this.table.isHot ? Bytes.intern(packed) : packed
  }

  // --- decoding ---

  #toRow(key: K | undefined, bytes: Uint8Array, rawKey: Uint8Array, chunks?: Chunks.ChunkedValue): Row<K, V> {
    const chunkKeys = chunks?.keys
    if (key === undefined) return { key, value: undefined, damage: INVALID_KEY, rawKey, chunkKeys }
    if (chunks?.problem !== undefined) {
      return { key, value: undefined, damage: { kind: "chunks", problem: chunks.problem }, rawKey, chunkKeys }
    }
    const value = this.table.value.decode(bytes)
    return value === undefined
      ? { key, value: undefined, damage: unreadable(this.table.value.explain?.(bytes)), rawKey, chunkKeys }
      : { key, value, damage: undefined, rawKey, chunkKeys }
  }

  #fromChunks(chunks: Chunks.ChunkedValue): Row<K, V> {
    return this.#toRow(this.unpack(Chunks.keyOf(chunks)), chunks.bytes, chunks.keys[0]!, chunks)
  }

  /**
   * Decodes consecutive stored rows. `"partial"` means that more rows may follow, so an incomplete last value is left
   * out.
   */
  decode(stored: ReadonlyArray<KeyValue>, extent: Chunks.Extent = "complete"): Array<Row<K, V>> {
    return this.table.value.isChunked
      ? Chunks.assemble(stored, extent).map((chunks) => this.#fromChunks(chunks))
      : stored.map(({ key, value }) => this.#toRow(this.unpack(key), value, key))
  }

  // --- reading ---

  /** Reads one row. Returns `undefined` if it does not exist. */
  read(tx: Attempt, key: K, mode: ReadMode = "conflict"): Effect.Effect<Row<K, V> | undefined> {
    const rawKey = this.#keyOf(key)
    return this.table.value.isChunked
      ? mapRead(
        Chunks.read(tx, rawKey, mode),
        (chunks) => chunks && this.#toRow(key, chunks.bytes, chunks.keys[0]!, chunks)
      )
      : mapRead(tx.get(rawKey, mode), (bytes) => bytes && this.#toRow(key, bytes, rawKey))
  }

  /** Reads one value. A damaged value counts as missing. */
  get(tx: Attempt, key: K, mode: ReadMode = "conflict"): Effect.Effect<V | undefined> {
    const { value } = this.table
    return value.isChunked
      ? mapRead(this.read(tx, key, mode), (row) => row?.value)
      : mapRead(tx.get(this.#keyOf(key), mode), (bytes) => bytes && value.decode(bytes))
  }

  /** Returns whether a row exists whose key begins with these elements, even a damaged one. */
  has(tx: Attempt, within: Key.Prefix<K>, mode: ReadMode = "conflict"): Effect.Effect<boolean> {
    const { columns, value } = this.table
    if (within.length === columns.length && !value.isChunked) {
      return mapRead(tx.get(this.pack(within), mode), (bytes) => bytes !== undefined)
    }
    const { begin, end } = this.bounds({ within })
    return mapRead(
      tx.getRange(begin, end, { limit: 1, snapshot: mode === "snapshot" }),
      (rows) => rows.length > 0
    )
  }

  /** Reads rows in key order. If values have several chunks, fewer than `limit` can be returned although more follow. */
  range(tx: Attempt, options: RangeOptions<K> = {}): Effect.Effect<Array<Row<K, V>>> {
    const range = this.bounds(options)
    const { limit, reverse } = options
    const mode = options.snapshot ? "snapshot" : "conflict"
    if (this.table.value.isChunked && reverse) {
      return Effect.map(
        tx.getRange(range.begin, range.end, options),
        (stored) => this.decode(stored.toReversed()).reverse()
      )
    }
    return this.table.value.isChunked && limit !== undefined
      ? mapRead(Chunks.peek(tx, range, limit, mode), (all) => all.map((one) => this.#fromChunks(one)))
      : mapRead(tx.getRange(range.begin, range.end, options), (stored) => this.decode(stored))
  }

  /** Reads one page, by default with a snapshot read. A page that has a cursor has at least one row. */
  page(tx: Attempt, options: PageOptions<K>): Effect.Effect<Page<Row<K, V>>> {
    const { cursor, limit, reverse, snapshot = true } = options
    const { begin, end } = Cursor.narrow(this.bounds(options), this.prefix, cursor, { reverse })
    // One more stored row shows whether another page follows.
    const read = (storedLimit: number): Effect.Effect<Page<Row<K, V>>> =>
      Effect.flatMapEager(tx.getRange(begin, end, { limit: storedLimit + 1, reverse, snapshot }), (stored) => {
        const hasMore = stored.length > storedLimit
        const rows = this.decode(stored.slice(0, storedLimit), hasMore ? "partial" : "complete")
        if (hasMore && rows.length === 0) return read(2 * storedLimit)
        const items = rows.slice(0, limit)
        const last = hasMore || rows.length > limit ? items.at(-1) : undefined
        return Effect.succeed({ items, cursor: last && this.cursorAfter(last, reverse) })
      })
    return read(tx.pageSize(limit))
  }

  /** Returns the cursor of the page that follows a row. */
  cursorAfter({ chunkKeys, rawKey }: StoredRow, reverse = false): string {
    return Cursor.encode(reverse ? rawKey : keyAfter(chunkKeys?.at(-1) ?? rawKey), this.prefix)
  }

  // --- writing ---

  /** Writes a row. A chunked value does not replace one of another length, so `clear` that one first. */
  set(tx: Attempt, key: K, value: V): void {
    const codec = this.table.value
    if (codec.isChunked) Chunks.write(tx, this.#keyOf(key), codec.encode(value))
    else tx.set(this.#keyOf(key), codec.encode(value))
  }

  /** Adds to a counter without reading it. */
  add(this: Rows<K, number>, tx: Attempt, key: K, amount: number): void {
    tx.add(this.#keyOf(key), Counters.encode(amount))
  }

  /** Deletes, without reading them, all rows whose keys begin with these elements. */
  clear(tx: Attempt, within: Key.Prefix<K>): void {
    const { columns, value } = this.table
    if (within.length === columns.length && !value.isChunked) return tx.clear(this.pack(within))
    const { begin, end } = this.bounds({ within })
    tx.clearRange(begin, end)
  }

  /** Deletes a row that was read, even a damaged one. */
  remove(tx: Attempt, { chunkKeys, rawKey }: StoredRow): void {
    for (const key of chunkKeys ?? [rawKey]) tx.clear(key)
  }
}
