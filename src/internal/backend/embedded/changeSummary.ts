/**
 * A size-bounded summary of the keys that commits changed. A process that did not see the commits uses it to decide
 * which watched keys to re-read. A summary may include unchanged keys, but never omits a changed key.
 */
import * as Bytes from "../../encoding/bytes.ts"
import type { OptionalValue, StringRange } from "./pendingCommit.ts"

/** Hashes of changed keys, and ranges that may contain changed keys. */
export interface ChangeSummary {
  readonly hashes: ReadonlyArray<number>
  readonly ranges: ReadonlyArray<StringRange>
}

/** Maximum number of key hashes. Larger write sets are summarized as ranges. */
const MAX_HASHES = 256

/** Maximum number of ranges. It is enough for the queues and counters of a few servers (actors). */
const MAX_RANGES = 12

/** Maximum length of a range bound. A range with a longer bound is widened. */
const MAX_BOUND_BYTES = 64

/** Summarizes the writes and range clears of one or more commits. */
export const summarizeChanges = (
  writes: ReadonlyMap<string, OptionalValue>,
  clears: ReadonlyArray<StringRange>
): ChangeSummary => {
  const ranges = clears.map(truncateBounds)
  if (writes.size > MAX_HASHES) {
    return { hashes: [], ranges: capRanges([...ranges, ...coveringRanges([...writes.keys()])]) }
  }
  const hashes: Array<number> = []
  for (const key of writes.keys()) hashes.push(Bytes.hash(key))
  return { hashes, ranges: capRanges(ranges) }
}

/**
 * Returns at most `MAX_RANGES` ranges that cover all keys, split where adjacent keys have the shortest common prefix.
 */
const coveringRanges = (keys: Array<string>): ReadonlyArray<StringRange> => {
  keys.sort()
  const splits: Array<readonly [at: number, common: number]> = []
  for (let index = 1; index < keys.length; index++) {
    splits.push([index, commonPrefixLength(keys[index - 1]!, keys[index]!)])
  }
  splits.sort((a, b) => a[1] - b[1])
  const begins = [0, ...splits.slice(0, MAX_RANGES - 1).map(([index]) => index)].sort((a, b) => a - b)
  return begins.map((begin, i) =>
    truncateBounds({ begin: keys[begin]!, end: `${keys[(begins[i + 1] ?? keys.length) - 1]!}\0` })
  )
}

const commonPrefixLength = (a: string, b: string): number => {
  let index = 0
  while (index < a.length && a[index] === b[index]) index++
  return index
}

/** Merges the ranges into one covering range if there are more than `MAX_RANGES`. */
const capRanges = (ranges: ReadonlyArray<StringRange>): ReadonlyArray<StringRange> => {
  if (ranges.length <= MAX_RANGES) return ranges
  return [
    ranges.reduce((merged, range) => ({
      begin: range.begin < merged.begin ? range.begin : merged.begin,
      end: range.end > merged.end ? range.end : merged.end
    }))
  ]
}

const truncateBounds = ({ begin, end }: StringRange): StringRange => ({
  begin: begin.slice(0, MAX_BOUND_BYTES),
  end: end.length <= MAX_BOUND_BYTES ? end : prefixEnd(end.slice(0, MAX_BOUND_BYTES))
})

/**
 * Returns the first key after all keys that start with `prefix`. If `prefix` is all 0xff bytes, appends another 0xff
 * instead.
 */
const prefixEnd = (prefix: string): string => {
  let index = prefix.length - 1
  while (index >= 0 && prefix.charCodeAt(index) === 0xff) index--
  return index < 0 ? `${prefix}\xff` : prefix.slice(0, index) + String.fromCharCode(prefix.charCodeAt(index) + 1)
}
