/**
 * Stores values of any length in commit order. A value is split into chunks that fit the store's value limit, under the
 * keys `<versionstamp> <index> <count>`. Each value has its own user version, so one commit can append several values.
 */
import type { KeyValue } from "../../Backend.ts"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import * as Ranges from "../encoding/tuple/ranges.ts"
import { CHUNK_BYTES } from "../tenant/limits.ts"
import type { Attempt } from "../transaction/attempt.ts"

/**
 * Maximum chunk count in a valid key. No transaction can write this many chunks, so a higher count indicates
 * corruption.
 */
const MAX_CHUNKS = 1_000

/** A reassembled value and the keys of its chunks. */
export interface ChunkedValue {
  /** The versionstamp in the value's keys, or an all-zero placeholder if the key is invalid. */
  readonly stamp: Tuple.Versionstamp
  readonly keys: ReadonlyArray<Uint8Array>
  readonly bytes: Uint8Array
}

/**
 * Appends a value under `prefix`, after the values of earlier commits and those that this transaction has already
 * appended.
 */
export const append = (tx: Attempt, prefix: Uint8Array, bytes: Uint8Array): void => {
  const stamp = Tuple.Versionstamp.incomplete(tx.nextUserVersion() & 0xffff)
  const count = Math.max(1, Math.ceil(bytes.length / CHUNK_BYTES))
  for (let i = 0; i < count; i++) {
    const packed = Tuple.packVersionstamped([stamp, i, count], prefix)
    tx.setVersionstampedKey(
      packed.bytes,
      packed.position,
      Bytes.readonlySlice(bytes, i * CHUNK_BYTES, (i + 1) * CHUNK_BYTES)
    )
  }
}

/**
 * Reassembles at most `limit` values from rows. `isEnd` means that no more rows follow, so an incomplete value can
 * never be completed. Each chunk of such a value is returned as a separate value, and so is each row with an invalid
 * key. The caller will fail to decode these values.
 */
export const assemble = (
  prefix: Uint8Array,
  rows: ReadonlyArray<KeyValue>,
  limit: number,
  isEnd: boolean
): Array<ChunkedValue> => {
  const values: Array<ChunkedValue> = []
  for (let offset = 0; offset < rows.length && values.length < limit;) {
    const { index, count, stamp } = decodeKey(prefix, rows[offset]!.key)
    if (index === 0 && count > 1 && offset + count > rows.length && !isEnd) break
    const chunkRows = index === 0 && hasAllChunks(prefix, rows, offset, count)
      ? rows.slice(offset, offset + count)
      : [rows[offset]!]
    values.push({
      stamp,
      keys: chunkRows.map((row) => row.key),
      bytes: Bytes.concatAll(chunkRows.map((row) => row.value))
    })
    offset += chunkRows.length
  }
  return values
}

interface ChunkKey {
  readonly stamp: Tuple.Versionstamp
  readonly index: number
  readonly count: number
}

const INVALID_KEY: ChunkKey = { stamp: new Tuple.Versionstamp(new Uint8Array(10)), index: 0, count: 1 }

const decodeKey = (prefix: Uint8Array, key: Uint8Array): ChunkKey => {
  try {
    const [stamp, index, count] = Tuple.unpack(key, prefix.length)
    if (stamp instanceof Tuple.Versionstamp && stamp.isComplete && isChunkNumber(index, 0) && isChunkNumber(count, 1)) {
      return { stamp, index, count }
    }
  } catch {
    // The key is not a valid tuple.
  }
  return INVALID_KEY
}

const isChunkNumber = (value: unknown, min: number): value is number =>
  Number.isInteger(value) && (value as number) >= min && (value as number) <= MAX_CHUNKS

const hasAllChunks = (prefix: Uint8Array, rows: ReadonlyArray<KeyValue>, offset: number, count: number): boolean => {
  if (count === 1) return true
  if (offset + count > rows.length) return false
  const first = decodeKey(prefix, rows[offset]!.key)
  for (let i = 1; i < count; i++) {
    const chunk = decodeKey(prefix, rows[offset + i]!.key)
    if (chunk.index !== i || chunk.count !== count || formatStamp(chunk.stamp) !== formatStamp(first.stamp)) {
      return false
    }
  }
  return true
}

/** Describes the corruption in a value returned by `assemble`, or returns `undefined` if the value is intact. */
export const findProblem = (prefix: Uint8Array, { keys, stamp }: ChunkedValue): string | undefined => {
  if (stamp === INVALID_KEY.stamp) return "its key is invalid"
  const { index, count } = decodeKey(prefix, keys[0]!)
  return index === 0 && count === keys.length
    ? undefined
    : `chunk ${index + 1} of ${count} exists, but other chunks are missing`
}

/** Formats a versionstamp as hexadecimal: 20 digits for the commit and 4 for the user version. */
export const formatStamp = (stamp: Tuple.Versionstamp): string =>
  Bytes.toHex(stamp.bytes) + stamp.userVersion.toString(16).padStart(4, "0")

const INVALID_KEY_ID_PREFIX = "key-"

/** Returns the id of a value: its formatted versionstamp, or `key-` and the hexadecimal key if the key is invalid. */
export const formatId = (prefix: Uint8Array, { keys, stamp }: ChunkedValue): string =>
  stamp === INVALID_KEY.stamp
    ? INVALID_KEY_ID_PREFIX + Buffer.from(keys[0]!.subarray(prefix.length)).toString("hex")
    : formatStamp(stamp)

/** Returns the key range of the value with this id, or `undefined` if the id is malformed. */
export const rangeForId = (prefix: Uint8Array, id: string): Tuple.KeyRange | undefined => {
  if (id.startsWith(INVALID_KEY_ID_PREFIX)) {
    const hex = id.slice(INVALID_KEY_ID_PREFIX.length)
    return /^([0-9a-f]{2})+$/.test(hex)
      ? Bytes.singleKeyRange(Bytes.concat(prefix, Buffer.from(hex, "hex")))
      : undefined
  }
  const stamp = parseStamp(id)
  if (stamp === undefined) return undefined
  return Ranges.subtree(Tuple.pack([stamp], prefix))
}

/** Parses the output of `formatStamp`. Returns `undefined` for malformed input and for an incomplete versionstamp. */
const parseStamp = (text: string): Tuple.Versionstamp | undefined =>
  /^(?!f{20})[0-9a-f]{24}$/.test(text)
    ? new Tuple.Versionstamp(new Uint8Array(Buffer.from(text.slice(0, 20), "hex")), Number.parseInt(text.slice(20), 16))
    : undefined
