/**
 * Lets a range read see its own transaction's writes. The store does not have them before the commit, so this module
 * merges the stored rows with the _overlay_, the attempt's buffer of sets and clears.
 */
import type * as Effect from "effect/Effect"
import type { KeyValue } from "../../../../Backend.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { addBytes } from "../../../base/encoding/counters.ts"
import type { RangeRead } from "../cache/reads.ts"
import type { Overlay } from "./overlay.ts"

/**
 * Reads the uncleared parts of a range from the store and applies the overlay's entries, in either direction. Returns
 * `undefined` if the read reaches a versionstamped value, whose bytes are known only after the commit.
 */
export function* readMergedRange(
  overlay: Overlay,
  from: string,
  to: string,
  { limit, reverse }: Pick<RangeRead, "limit" | "reverse">,
  readStored: (read: RangeRead) => Effect.Effect<ReadonlyArray<KeyValue>>
): Effect.fn.Return<ReadonlyArray<KeyValue> | undefined> {
  const keys = overlay.keysBetween(from, to)
  // Each written key can hide at most one stored row, so fetch one extra row per written key.
  const fetchLimit = limit + keys.length
  const rows = new Map<string, Uint8Array>()
  const parts = overlay.uncleared(from, to)
  if (reverse) parts.reverse()
  let complete = true
  let lastKey = reverse ? from : to
  for (const part of parts) {
    const remaining = fetchLimit - rows.size
    const begin = Bytes.fromLatin1(part.begin)
    const end = Bytes.fromLatin1(part.end)
    const storeRows = yield* readStored({ begin, end, limit: remaining, reverse })
    for (const row of storeRows) rows.set(Bytes.toLatin1(row.key), row.value)
    if (storeRows.length >= remaining) {
      complete = false
      lastKey = Bytes.toLatin1(storeRows[storeRows.length - 1]!.key)
      break
    }
  }
  for (const key of keys) {
    const isBeyondFetched = reverse ? key < lastKey : key > lastKey
    if (!complete && isBeyondFetched) continue
    const entry = overlay.entries.get(key)!
    if (entry.op === "versionstampedValue") return undefined
    if (entry.op === "clear") rows.delete(key)
    else rows.set(key, entry.op === "set" ? entry.value : addBytes(rows.get(key), entry.operand))
  }
  const resultKeys = [...rows.keys()].sort()
  if (reverse) resultKeys.reverse()
  if (resultKeys.length > limit) resultKeys.length = limit
  return resultKeys.map((key): KeyValue => ({ key: Bytes.fromLatin1(key), value: rows.get(key)! }))
}
