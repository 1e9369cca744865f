/**
 * What commits changed, in a few bytes whatever they wrote: for whoever did not see them, and wants to know which of very
 * many keys to read again. More may be named than was changed, never less.
 */
import * as Bytes from "../../encoding/bytes.ts"
import type { StringRange, OptionalValue } from "./pendingCommit.ts"

/** Changed keys by their hashes, and ranges of keys that may have been changed. */
export interface ChangeSummary {
  readonly hashes: ReadonlyArray<number>
  readonly ranges: ReadonlyArray<StringRange>
}

/** More keys than this are named by ranges that hold them. */
const MAX_HASHES = 256

/** So many ranges name the keys of a large commit: messages of some servers, and what counts them. */
const MAX_RANGES = 12

/** Longer bounds are moved outward. */
const MAX_BOUND_BYTES = 64

/** What is written by some commits together. */
export const summarizeChanges = (writes: ReadonlyMap<string, OptionalValue>, clears: ReadonlyArray<StringRange>): ChangeSummary => {
  const ranges = clears.map(truncateBounds)
  if (writes.size > MAX_HASHES) return { hashes: [], ranges: capRanges([...ranges, ...coveringRanges([...writes.keys()])]) }
  const hashes: Array<number> = []
  for (const key of writes.keys()) hashes.push(Bytes.hash(key))
  return { hashes, ranges: capRanges(ranges) }
}

/** Few ranges that hold all of many keys: cut where neighbours have least in common. */
const coveringRanges = (keys: Array<string>): ReadonlyArray<StringRange> => {
  keys.sort()
  const splits: Array<readonly [at: number, common: number]> = []
  for (let index = 1; index < keys.length; index++) splits.push([index, commonPrefixLength(keys[index - 1]!, keys[index]!)])
  splits.sort((a, b) => a[1] - b[1])
  const begins = [0, ...splits.slice(0, MAX_RANGES - 1).map(([index]) => index)].sort((a, b) => a - b)
  return begins.map((begin, i) => truncateBounds({ begin: keys[begin]!, end: `${keys[(begins[i + 1] ?? keys.length) - 1]!}\0` }))
}

const commonPrefixLength = (a: string, b: string): number => {
  let index = 0
  while (index < a.length && a[index] === b[index]) index++
  return index
}

/** At most `RANGES_LIMIT` ranges: more are one, from the first begin to the last end. */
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

/** The first key that neither is a text nor begins with it; one that nothing comes after stands for itself. */
const prefixEnd = (prefix: string): string => {
  let index = prefix.length - 1
  while (index >= 0 && prefix.charCodeAt(index) === 0xff) index--
  return index < 0 ? `${prefix}\xff` : prefix.slice(0, index) + String.fromCharCode(prefix.charCodeAt(index) + 1)
}
