/**
 * Finds the writes that overlap each of several range reads. `transactWith` sends its reads in one SQL statement, which
 * returns one list of the writes that are not yet applied to the stored rows. Each read must see those in its own range
 * (`callReader.ts`).
 */
import type { KeyRange } from "../../../Backend.ts"
import { countBefore } from "../../base/collections/binarySearch.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import type { EncodedMutation } from "./userCall.ts"

/** Returns the bounds of the keys that a mutation can write, in hexadecimal, which sorts like the bytes. */
const writtenRange = ([op, key, value, stamp]: EncodedMutation): readonly [begin: string, end: string] => {
  if (op === "clearRange") return [key, value!]
  return [op === "versionstampedKey" ? key.slice(0, 2 * stamp) : key, `${key}00`]
}

/** Returns the writes to the range of each read, in their order. It compares a write only with the reads near it. */
export const overlappingWrites = (
  reads: ReadonlyArray<KeyRange>,
  writes: ReadonlyArray<EncodedMutation>
): ReadonlyArray<ReadonlyArray<EncodedMutation>> => {
  const result = reads.map((): Array<EncodedMutation> => [])
  if (writes.length === 0) return result
  const sorted = reads.map(({ begin, end }, index) => ({ begin: Bytes.toHex(begin), end: Bytes.toHex(end), index }))
  sorted.sort((a, b) => Number(a.begin > b.begin) - Number(a.begin < b.begin))
  let latest = ""
  const latestEnds = sorted.map(({ end }) => {
    if (end > latest) latest = end
    return latest
  })
  for (const write of writes) {
    const [begin, end] = writtenRange(write)
    for (let i = countBefore(sorted, (read) => read.begin < end) - 1; i >= 0 && latestEnds[i]! > begin; i--) {
      if (sorted[i]!.end > begin) result[sorted[i]!.index]!.push(write)
    }
  }
  return result
}
