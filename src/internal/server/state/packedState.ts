/**
 * A packed state: all rows of a small state in one pack (`packs.ts`), which the server's header holds in place of those
 * rows. The rows are the same in both forms, so a decoded state and its stored shape are valid for either.
 */
import { KEY_LIMIT_BYTES, type KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { MsgpackReader, MsgpackWriter } from "../../base/encoding/msgpack.ts"
import { sortShort } from "../../base/runtime/sortShort.ts"
import { damaged, decodeParts, isPack } from "./packs.ts"

/** The bytes of the pack. A cache holds them as a latin1 string, which keeps no larger buffer alive. */
export type PackedState = Bytes.CompactValue

/** The packed form of a state that has no rows yet. */
export const NO_ROWS: PackedState = ""

export const toRetained = (packed: PackedState): string => typeof packed === "string" ? packed : Bytes.toLatin1(packed)

/** The prefix of the keys in a packed state. */
export const NO_PREFIX = new Uint8Array(0)

/** A change of the rows from `key` up to `end`, or of the row `key` alone. With a `value`, it sets that row. */
export interface RowChange {
  readonly key: Uint8Array
  readonly end?: Uint8Array | undefined
  readonly value?: Uint8Array | undefined
}

/** A row has three elements in a pack: the length of the shared part of its key, the rest of the key, and its value. */
const ELEMENTS_PER_ROW = 3

/** `repack` is synchronous and runs no other code, so all its calls can share these. */
const readKey = new Uint8Array(KEY_LIMIT_BYTES)
const writtenKey = new Uint8Array(KEY_LIMIT_BYTES)

/** Visits the rows of a pack in order, without copying their values. The key of the current row is in `readKey`. */
class PackCursor {
  readonly bytes: Uint8Array
  isAtEnd = false
  keyLength = 0
  valueBegin = 0
  valueEnd = 0
  readonly #reader: MsgpackReader
  /** The number of elements that have not been read. */
  #remaining: number

  constructor(packed: PackedState) {
    this.bytes = Bytes.fromCompact(packed)
    this.#reader = new MsgpackReader(this.bytes)
    this.#remaining = packed === NO_ROWS ? 0 : this.#reader.arrayLength()
    this.advance()
  }

  advance(): void {
    const reader = this.#reader
    this.isAtEnd = reader.offset === this.bytes.length
    if (this.isAtEnd !== (this.#remaining === 0)) throw damaged()
    if (this.isAtEnd) return
    this.#remaining -= ELEMENTS_PER_ROW
    const shared = reader.value(0)
    if (typeof shared !== "number" || shared < 0 || shared > this.keyLength) throw damaged()
    this.keyLength = shared
    for (let i = reader.skipBinary(); i < reader.offset; i++) readKey[this.keyLength++] = this.bytes[i]!
    this.valueBegin = reader.skipBinary()
    this.valueEnd = reader.offset
  }

  /** Advances to the first row that does not precede the part of `key` from `begin` on. */
  skipTo(key: Uint8Array, begin: number): void {
    while (this.compare(key, begin) < 0) this.advance()
  }

  /** Compares the current key with the part of `key` from `begin` on. The end of the pack follows all keys. */
  compare(key: Uint8Array, begin: number): number {
    if (this.isAtEnd) return 1
    const length = key.length - begin
    for (let i = 0; i < length && i < this.keyLength; i++) {
      if (readKey[i] !== key[begin + i]) return readKey[i]! - key[begin + i]!
    }
    return this.keyLength - length
  }
}

/** Writes ordered rows as a pack. It runs for every change, so it does not cut ids out of values. */
class PackBuilder {
  readonly #writer = MsgpackWriter.acquire()
  readonly #endArray = this.#writer.beginArray()
  #count = 0
  #keyLength = 0

  add(key: Uint8Array, keyBegin: number, keyEnd: number, value: Uint8Array, begin: number, end: number): void {
    const length = keyEnd - keyBegin
    let shared = 0
    while (shared < length && shared < this.#keyLength && writtenKey[shared] === key[keyBegin + shared]) shared++
    for (let i = shared; i < length; i++) writtenKey[i] = key[keyBegin + i]!
    this.#keyLength = length
    this.#writer.number(shared)
    this.#writer.byteRange(writtenKey, shared, length)
    this.#writer.byteRange(value, begin, end)
    this.#count += ELEMENTS_PER_ROW
  }

  /** Adds the current row of a cursor, and advances it. */
  take(row: PackCursor): void {
    this.add(readKey, 0, row.keyLength, row.bytes, row.valueBegin, row.valueEnd)
    row.advance()
  }

  finish(): Uint8Array {
    this.#endArray(this.#count)
    return this.#writer.finish()
  }
}

const byKey = (a: RowChange, b: RowChange): number => Tuple.compareBytes(a.key, b.key)

/**
 * Applies changes to a packed state, in one pass over its bytes. The keys of the changes have a prefix of `prefixLength`
 * bytes. A row that one change sets is kept, even if another clears its key. Throws `CodecError` if the pack is damaged.
 */
export const repack = (packed: PackedState, changes: ReadonlyArray<RowChange>, prefixLength: number): PackedState => {
  const row = new PackCursor(packed)
  const result = new PackBuilder()
  for (const { end, key, value } of sortShort([...changes], byKey)) {
    while (row.compare(key, prefixLength) < 0) result.take(row)
    if (row.compare(key, prefixLength) === 0) row.advance()
    if (end !== undefined) row.skipTo(end, prefixLength)
    if (value !== undefined) result.add(key, prefixLength, key.length, value, 0, value.length)
  }
  while (!row.isAtEnd) result.take(row)
  return result.finish()
}

/** Returns the ordered rows of a packed state, with their keys under `prefix`. Throws `CodecError` if it is damaged. */
export const unpackState = (packed: PackedState, prefix: Uint8Array = NO_PREFIX): Array<KeyValue> => {
  if (packed === NO_ROWS) return []
  const parts = decodeParts(Bytes.fromCompact(packed))
  const rows: Array<KeyValue> = []
  for (let i = 0; i < parts.length; i += 2) {
    const key = parts[i]!
    if (i > 0 && Tuple.compareBytes(parts[i - 2]!, key) >= 0) throw damaged()
    rows.push({ key: prefix === NO_PREFIX ? key : Bytes.concat(prefix, key), value: parts[i + 1]! })
  }
  if (isPack(rows.at(-1)!, NO_PREFIX)) throw damaged()
  return rows
}
