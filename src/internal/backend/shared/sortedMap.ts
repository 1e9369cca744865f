/**
 * An ordered map with half-open ranges, on the B+ tree of `sorted-btree`. Keys are latin1 strings, which sort like the
 * bytes that they encode.
 *
 * It serves whatever must be searched by key range, such as the rows of the in-memory store and the watched keys.
 */
import sortedBtree from "sorted-btree"

/** The package is CommonJS. Node imports its whole `exports` object as the default, and some bundlers import the class. */
const BTree = sortedBtree.default ?? sortedBtree

/** The order of a range read: ascending or descending keys. */
export type Direction = "forward" | "reverse"

export const compareKeys = (a: string, b: string): number => {
  if (a < b) return -1
  return a === b ? 0 : 1
}

export class SortedMap<V> {
  readonly #tree = new BTree<string, V>(undefined, compareKeys)

  get size(): number {
    return this.#tree.size
  }

  get(key: string): V | undefined {
    return this.#tree.get(key)
  }

  set(key: string, value: V): void {
    this.#tree.set(key, value)
  }

  /** Returns the entry with the greatest key that is less than or equal to `key`. */
  floor(key: string): readonly [string, V] | undefined {
    return this.#tree.getPairOrNextLower(key)
  }

  delete(key: string): void {
    this.#tree.delete(key)
  }

  /** Deletes the keys from `begin` (inclusive) to `end` (exclusive). */
  deleteRange(begin: string, end: string): void {
    const includesEnd = false
    if (begin < end) this.#tree.deleteRange(begin, end, includesEnd)
  }

  clear(): void {
    this.#tree.clear()
  }

  /** Returns up to `limit` entries from `begin` (inclusive) to `end` (exclusive). */
  range(begin: string, end: string, limit = Infinity, direction: Direction = "forward"): Array<readonly [string, V]> {
    const entries: Array<readonly [string, V]> = []
    if (this.size === 0) return entries
    const isReverse = direction === "reverse"
    const skipsEnd = true
    const candidates = isReverse ? this.#tree.entriesReversed(end, undefined, skipsEnd) : this.#tree.entries(begin)
    for (const entry of candidates) {
      const isPastRange = isReverse ? entry[0] < begin : entry[0] >= end
      if (isPastRange || entries.length >= limit) break
      entries.push(entry)
    }
    return entries
  }
}
