/**
 * The rows and ranges of the memory and SQLite backends. Their keys are latin1 strings (`base/encoding/bytes.ts`), which
 * sort as their bytes do and can be the keys of a `Map`.
 */
import type { Direction } from "../shared/sortedMap.ts"

/** A value, or `undefined` if the key is absent. */
export type OptionalValue = Uint8Array | undefined

export type KvRow = readonly [key: string, value: Uint8Array]

/** The keys from `begin` (inclusive) to `end` (exclusive). */
export interface StringRange {
  readonly begin: string
  readonly end: string
}

export const keyRange = (key: string): StringRange => ({ begin: key, end: `${key}\0` })

export const overlaps = (a: StringRange, b: StringRange): boolean => a.begin < b.end && b.begin < a.end

export const containsKey = (range: StringRange, key: string): boolean => range.begin <= key && key < range.end

/** Returns the parts of `range` that are outside all of `others`, in order. */
export const subtractRanges = (range: StringRange, others: ReadonlyArray<StringRange>): ReadonlyArray<StringRange> => {
  let parts = [range]
  for (const other of others) {
    parts = parts.flatMap((part) => {
      if (!overlaps(part, other)) return [part]
      const sides = [{ begin: part.begin, end: other.begin }, { begin: other.end, end: part.end }]
      return sides.filter(({ begin, end }) => begin < end)
    })
  }
  return parts
}

/** Returns the part of `range` that a read with a limit actually covered. */
export const scannedRange = (
  range: StringRange,
  rows: ReadonlyArray<KvRow>,
  limit: number,
  direction: Direction
): StringRange => {
  if (rows.length === 0 || rows.length < limit) return range
  const last = rows[rows.length - 1]![0]
  return direction === "reverse" ? { begin: last, end: range.end } : { begin: range.begin, end: `${last}\0` }
}
