/**
 * Byte strings of any length, in order of the commits that wrote them: each lies in pieces under its own versionstamp,
 * `<versionstamp> <piece> <pieces>`, so that one commit can write several and none is longer than a value may be.
 */
import type { KeyValue } from "../../Backend.ts"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import * as Ranges from "../encoding/tuple/ranges.ts"
import { CHUNK_BYTES } from "../tenant/limits.ts"
import type { Attempt } from "../transaction/attempt.ts"

/** More than a transaction can write: a key that says so is none of ours, and nobody looks for all those pieces. */
const MAX_CHUNKS = 1_000

/** A whole byte string, and the keys of its pieces. */
export interface ChunkedValue {
  /** Of no commit, where the key is none of ours. */
  readonly stamp: Tuple.Versionstamp
  readonly keys: ReadonlyArray<Uint8Array>
  readonly bytes: Uint8Array
}

/** Writes a byte string after all that earlier commits, and this one so far, wrote under the prefix. */
export const append = (tx: Attempt, prefix: Uint8Array, bytes: Uint8Array): void => {
  const stamp = Tuple.Versionstamp.incomplete(tx.nextUserVersion() & 0xffff)
  const count = Math.max(1, Math.ceil(bytes.length / CHUNK_BYTES))
  for (let i = 0; i < count; i++) {
    const packed = Tuple.packVersionstamped([stamp, i, count], prefix)
    tx.setVersionstampedKey(packed.bytes, packed.position, Bytes.part(bytes, i * CHUNK_BYTES, (i + 1) * CHUNK_BYTES))
  }
}

/**
 * The whole byte strings among rows, at most `limit`. `isEnd` says that no rows follow: what is not whole by then never
 * will be, and counts as it is. So does a row whose key is none of ours: whoever takes it meets bytes that say nothing.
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
    const chunkRows = index === 0 && hasAllChunks(prefix, rows, offset, count) ? rows.slice(offset, offset + count) : [rows[offset]!]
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
    // a key that this library did not write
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
    if (chunk.index !== i || chunk.count !== count || formatStamp(chunk.stamp) !== formatStamp(first.stamp)) return false
  }
  return true
}

/** What is wrong with what `assemble` gave as whole, if something is. */
export const findProblem = (prefix: Uint8Array, { keys, stamp }: ChunkedValue): string | undefined => {
  if (stamp === INVALID_KEY.stamp) return "its key is none"
  const { index, count } = decodeKey(prefix, keys[0]!)
  return index === 0 && count === keys.length
    ? undefined
    : `piece ${index + 1} of ${count} is there, and not all of the others`
}

/** The name of a versionstamp in texts: 20 digits for the commit and 4 for the place in it. */
export const formatStamp = (stamp: Tuple.Versionstamp): string =>
  Bytes.toHex(stamp.bytes) + stamp.userVersion.toString(16).padStart(4, "0")

const INVALID_KEY_ID_PREFIX = "key-"

/** The name of a byte string under a prefix: its versionstamp's, or its key where that is none of ours. */
export const formatId = (prefix: Uint8Array, { keys, stamp }: ChunkedValue): string =>
  stamp === INVALID_KEY.stamp
    ? INVALID_KEY_ID_PREFIX + Buffer.from(keys[0]!.subarray(prefix.length)).toString("hex")
    : formatStamp(stamp)

/** The keys that a name stands for under a prefix; `undefined` when the text is no name. */
export const rangeForId = (prefix: Uint8Array, id: string): Tuple.KeyRange | undefined => {
  if (id.startsWith(INVALID_KEY_ID_PREFIX)) {
    const hex = id.slice(INVALID_KEY_ID_PREFIX.length)
    return /^([0-9a-f]{2})+$/.test(hex) ? Bytes.single(Bytes.concat(prefix, Buffer.from(hex, "hex"))) : undefined
  }
  const stamp = parseStamp(id)
  if (stamp === undefined) return undefined
  return Ranges.subtree(Tuple.pack([stamp], prefix))
}

/** The versionstamp of its name, or `undefined` when the text is none; the one of no commit is none. */
const parseStamp = (text: string): Tuple.Versionstamp | undefined =>
  /^(?!f{20})[0-9a-f]{24}$/.test(text)
    ? new Tuple.Versionstamp(new Uint8Array(Buffer.from(text.slice(0, 20), "hex")), Number.parseInt(text.slice(20), 16))
    : undefined
