/**
 * Finds the writes that overlap each of several range reads, without comparing every write with every read.
 *
 * `transactWith` runs inside the application's own SQL transaction, and its writes reach the store's rows only some
 * time after the COMMIT. A read would miss such writes, of its own transaction or of a committed one, so the statement
 * that runs several reads also returns one list of them. Each read applies those in its own range (`callReader.ts`).
 */
import type { KeyRange } from "../../../Backend.ts"
import { countBefore } from "../../base/collections/binarySearch.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import type { EncodedMutation } from "./userCall.ts"

/**
 * Returns the range of the keys that a mutation can write, in hexadecimal, which sorts like the bytes. Appending `00`
 * gives the next possible key. Of a versionstamped key, only the bytes before `stampOffset` are known.
 */
const writtenRange = ([op, key, value, stampOffset]: EncodedMutation): readonly [begin: string, end: string] => {
  if (op === "clearRange") return [key, value!]
  return [op === "versionstampedKey" ? key.slice(0, 2 * stampOffset) : key, `${key}00`]
}

/** Returns the writes to the range of each read, in their order. It compares a write only with the reads near it. */
export const overlappingWrites = (
  reads: ReadonlyArray<KeyRange>,
  writes: ReadonlyArray<EncodedMutation>
): ReadonlyArray<ReadonlyArray<EncodedMutation>> => {
  const writesByRead = reads.map((): Array<EncodedMutation> => [])
  if (writes.length === 0) return writesByRead
  const sorted = reads.map(({ begin, end }, index) => ({ begin: Bytes.toHex(begin), end: Bytes.toHex(end), index }))
  sorted.sort((a, b) => Number(a.begin > b.begin) - Number(a.begin < b.begin))
  // The highest end among the reads up to each index. The backward search stops once all of them end before the write.
  let maxEnd = ""
  const maxEnds = sorted.map(({ end }) => {
    if (end > maxEnd) maxEnd = end
    return maxEnd
  })
  for (const write of writes) {
    const [begin, end] = writtenRange(write)
    for (let i = countBefore(sorted, (read) => read.begin < end) - 1; i >= 0 && maxEnds[i]! > begin; i--) {
      if (sorted[i]!.end > begin) writesByRead[sorted[i]!.index]!.push(write)
    }
  }
  return writesByRead
}
