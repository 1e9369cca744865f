/**
 * Formats and parses the ids by which an operator names a queued message or a dead letter. An id is the versionstamp in
 * the value's key, so finding it needs no index. Even a value with a damaged key gets an id, so that it can be removed.
 *
 * Such an id names a position, and changes when the message is requeued. It is not the `id` that a handler sees.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../base/encoding/bytes.ts"
import { singleKeyRange } from "../base/encoding/singleKey.ts"
import * as Ranges from "../base/encoding/tuple/ranges.ts"
import type { Attempt } from "../store/transaction/attempt/attempt.ts"
import * as Chunks from "../store/transaction/operations/chunks.ts"

const INVALID_STAMP = new Tuple.Versionstamp(new Uint8Array(10))

/** Returns the versionstamp of a value that was appended under `prefix`, or all zeros if its key is invalid. */
export const stampOf = (prefix: Uint8Array, value: Chunks.ChunkedValue): Tuple.Versionstamp => {
  const elements = Result.getOrUndefined(Tuple.unpackResult(value.keys[0]!, prefix.length))
  const stamp = elements?.[0]
  const isValid = stamp instanceof Tuple.Versionstamp && stamp.isComplete && elements!.length === 3
  if (!isValid) return INVALID_STAMP
  // `keyOf` returns the key itself if that is not the key of a chunk.
  const isStrayKey = value.problem !== undefined && Chunks.keyOf(value) === value.keys[0]
  return isStrayKey ? INVALID_STAMP : stamp
}

/** Formats a versionstamp as hexadecimal: 20 digits for the commit and 4 for the user version. */
export const formatStamp = (stamp: Tuple.Versionstamp): string =>
  Bytes.toHex(stamp.bytes) + stamp.userVersion.toString(16).padStart(4, "0")

/** Returns the id of a value that a committed attempt has appended, unless the commit's response was lost. */
export const committedId = ({ versionstamp }: Attempt, { bytes, position }: Chunks.AppendedKey): string | undefined =>
  versionstamp && Bytes.toHex(versionstamp) + Bytes.toHex(bytes.subarray(position + 10, position + 12))

const INVALID_KEY_ID_PREFIX = "key-"

/** Returns the id of a value: its formatted versionstamp, or `key-` and the hexadecimal key if the key is invalid. */
export const formatId = (prefix: Uint8Array, value: Chunks.ChunkedValue): string => {
  const stamp = stampOf(prefix, value)
  return stamp === INVALID_STAMP
    ? INVALID_KEY_ID_PREFIX + Bytes.toHex(value.keys[0]!.subarray(prefix.length))
    : formatStamp(stamp)
}

/** Returns the key range of the value with this id, or `undefined` if the id is malformed. */
export const rangeForId = (prefix: Uint8Array, id: string): Tuple.KeyRange | undefined => {
  if (id.startsWith(INVALID_KEY_ID_PREFIX)) {
    const hex = id.slice(INVALID_KEY_ID_PREFIX.length)
    return /^([0-9a-f]{2})+$/.test(hex)
      ? singleKeyRange(Bytes.concat(prefix, Bytes.fromHex(hex)))
      : undefined
  }
  const stamp = parseStamp(id)
  if (stamp === undefined) return undefined
  return Ranges.subtree(Tuple.pack([stamp], prefix))
}

/** Reads the value with an id, with a read conflict. Returns `undefined` if there is none or the id is malformed. */
export const findById = (
  tx: Attempt,
  prefix: Uint8Array,
  id: unknown
): Effect.Effect<Chunks.ChunkedValue | undefined> => {
  const range = typeof id === "string" ? rangeForId(prefix, id) : undefined
  return range === undefined ? Effect.undefined : Effect.map(
    tx.getRange(range.begin, range.end),
    (rows) => Chunks.assemble(rows).find((value) => formatId(prefix, value) === id)
  )
}

/** Parses the output of `formatStamp`. Returns `undefined` for malformed input and for an incomplete versionstamp. */
const parseStamp = (text: string): Tuple.Versionstamp | undefined =>
  /^(?!f{20})[0-9a-f]{24}$/.test(text)
    ? new Tuple.Versionstamp(Bytes.fromHex(text.slice(0, 20)), Number.parseInt(text.slice(20), 16))
    : undefined
