/**
 * The keys that one or more commits changed. A process that did not make the commits uses the set to decide which
 * transactions to revalidate and which watched keys to re-read. A set may include unchanged keys, but never omits a
 * changed key.
 */
import { lowerBound } from "../../base/collections/binarySearch.ts"
import type { ResolvedWrites } from "./resolvedWrites.ts"
import { overlaps, type StringRange } from "./stringRanges.ts"

export interface ChangeSet {
  /** Changed keys, in ascending order. */
  readonly keys: ReadonlyArray<string>
  /** Ranges that may contain further changed keys. */
  readonly ranges: ReadonlyArray<StringRange>
}

/** A string that is greater than every latin1 string. */
export const AFTER_ALL_KEYS = "\u0100"

/** Stands for unknown changes. */
export const ALL_KEYS: ChangeSet = { keys: [], ranges: [{ begin: "", end: AFTER_ALL_KEYS }] }

export const toChangeSet = ({ clears, writes }: ResolvedWrites): ChangeSet => ({
  keys: [...writes.keys()].sort(),
  ranges: clears
})

/** Returns whether any of the sets may contain a key in `range`. */
export const intersects = (sets: ReadonlyArray<ChangeSet>, range: StringRange): boolean => {
  for (const { keys, ranges } of sets) {
    const index = lowerBound(keys, range.begin)
    if (index < keys.length && keys[index]! < range.end) return true
    for (const changed of ranges) if (overlaps(changed, range)) return true
  }
  return false
}
