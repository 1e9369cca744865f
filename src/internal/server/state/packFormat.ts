/**
 * Reads and writes the bytes of one pack: a single value that holds many ordered rows of a server's state, and so saves
 * the cost that a transaction has for each key. Both a large state (`packs.ts`) and a small one (`packedState.ts`) use
 * this format:
 *
 * ```
 * MessagePack: [shared, rest of the key, id offset?, value, shared, ...]
 * ```
 *
 * Keys exclude the state's prefix, and are front-coded: `shared` is the number of leading bytes that a key has in common
 * with the previous one. In a state with many rows, this saves about as much as MessagePack adds, or more. If a value
 * contains the id of its item, which is also in its key, the id can be cut out of the value at `id offset`.
 *
 * All cursors share the buffer of their current key, and so do all builders. So a new cursor ends the use of the
 * previous one, and after a new builder has added a row, the previous one can only finish.
 */
import { KEY_LIMIT_BYTES } from "../../../Backend.ts"
import { copyPrefix } from "../../base/encoding/bytes.ts"
import { CodecError } from "../../base/encoding/codecError.ts"
import { MsgpackReader, MsgpackWriter } from "../../base/encoding/msgpack.ts"

export const damaged = () => new CodecError([], "a pack of rows is damaged")

class PackReader extends MsgpackReader {
  override malformed(): CodecError {
    return damaged()
  }
}

const isOffset = (offset: unknown, length: number): offset is number =>
  typeof offset === "number" && Number.isInteger(offset) && offset >= 0 && offset <= length

const countElements = (idOffset: number | undefined): number => idOffset === undefined ? 3 : 4

const readKey = new Uint8Array(KEY_LIMIT_BYTES)
const writtenKey = new Uint8Array(KEY_LIMIT_BYTES)

/** Visits the rows of a pack in order, without copying their values. Throws `CodecError` if the pack is damaged. */
export class PackCursor {
  readonly bytes: Uint8Array
  isAtEnd = false
  keyLength = 0
  idOffset: number | undefined = undefined
  valueBegin = 0
  valueEnd = 0
  readonly #reader: PackReader
  /** The number of elements that have not been read. */
  #remaining: number

  constructor(bytes: Uint8Array) {
    this.bytes = bytes
    this.#reader = new PackReader(bytes)
    this.#remaining = this.#reader.arrayLength()
    this.advance()
  }

  /** Returns a copy of the current key, which may be pooled memory. */
  copyKey(): Uint8Array {
    return copyPrefix(readKey, this.keyLength)
  }

  advance(): void {
    const reader = this.#reader
    this.isAtEnd = reader.offset === this.bytes.length
    if (this.isAtEnd !== (this.#remaining === 0)) throw damaged()
    if (this.isAtEnd) return
    const shared = reader.value(0)
    if (!isOffset(shared, this.keyLength)) throw damaged()
    this.keyLength = shared
    for (let i = reader.skipBinary(); i < reader.offset; i++) readKey[this.keyLength++] = this.bytes[i]!
    if (this.keyLength > readKey.length) throw damaged()
    const idOffset = reader.isAtBinary ? undefined : reader.value(0)
    this.valueBegin = reader.skipBinary()
    this.valueEnd = reader.offset
    if (idOffset !== undefined && !isOffset(idOffset, this.valueEnd - this.valueBegin)) throw damaged()
    this.idOffset = idOffset
    this.#remaining -= countElements(idOffset)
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

/** MessagePack needs one byte for a number below 128. Any other number or length in a pack is counted as three. */
const LENGTH_BYTES = 3

const numberBytes = (value: number): number => value < 128 ? 1 : LENGTH_BYTES

/** Writes ordered rows as a pack. A row's key is the part of `key` from `begin` on. */
export class PackBuilder {
  readonly #writer = MsgpackWriter.acquire()
  readonly #endArray = this.#writer.beginArray()
  #count = 0
  #keyLength = 0

  add(key: Uint8Array, begin: number, value: Uint8Array, idOffset?: number): void {
    this.#beginRow(key, begin, key.length, idOffset)
    this.#writer.bytes(value)
  }

  /** Estimates the bytes that `add` would write. */
  sizeOf(key: Uint8Array, begin: number, value: Uint8Array, idOffset?: number): number {
    const shared = this.#countShared(key, begin, key.length)
    const numbers = numberBytes(shared) + (idOffset === undefined ? 0 : numberBytes(idOffset))
    return numbers + 2 * LENGTH_BYTES + key.length - begin - shared + value.length
  }

  /** Adds the current row of a cursor, and advances it. */
  take(row: PackCursor): void {
    this.#beginRow(readKey, 0, row.keyLength, row.idOffset)
    this.#writer.byteRange(row.bytes, row.valueBegin, row.valueEnd)
    row.advance()
  }

  finish(): Uint8Array {
    this.#endArray(this.#count)
    return this.#writer.finish()
  }

  #countShared(key: Uint8Array, begin: number, end: number): number {
    const limit = Math.min(end - begin, this.#keyLength)
    let shared = 0
    while (shared < limit && writtenKey[shared] === key[begin + shared]) shared++
    return shared
  }

  #beginRow(key: Uint8Array, begin: number, end: number, idOffset: number | undefined): void {
    const length = end - begin
    const shared = this.#countShared(key, begin, end)
    for (let i = shared; i < length; i++) writtenKey[i] = key[begin + i]!
    this.#keyLength = length
    this.#writer.number(shared)
    this.#writer.byteRange(writtenKey, shared, length)
    if (idOffset !== undefined) this.#writer.number(idOffset)
    this.#count += countElements(idOffset)
  }
}
