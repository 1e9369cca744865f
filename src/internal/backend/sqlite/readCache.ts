/**
 * A cache of single-key values and empty ranges. It saves queries for frequent reads, such as a state's version, a
 * counter, or the check for an empty queue.
 *
 * Owner: `store.ts`, which reports its reads, its commits and the changes of _external commits_, those of other
 * processes.
 *
 * 1. All entries reflect one state of the store: the state at the last check for external commits, plus later local
 *    commits.
 * 2. Memory use is bounded by the number and size of entries, regardless of the size of the store. It counts in the
 *    process's memory budget for caches, because a process can open many files.
 * 3. The cache is emptied every `LIFETIME_MILLIS`. A small state fits into one value, and an idle process would
 *    otherwise keep it after another process has purged it.
 */
import { type CompactValue, fromCompact, toCompact } from "../../base/encoding/bytes.ts"
import { CacheEntry, processBudget } from "../../base/memory/cacheBudget.ts"
import type { ChangeSet } from "../embedded/changeSet.ts"
import type { ResolvedWrites } from "../embedded/resolvedWrites.ts"
import { containsKey, type OptionalValue } from "../embedded/stringRanges.ts"
import { SortedMap } from "../shared/sortedMap.ts"

/**
 * Maximum number of keys in each of the two generations. This is enough for the servers (actors) that are busy at one
 * time, and limits the cache to a few megabytes.
 */
const GENERATION_KEYS = 1_024

const MAX_RANGES = 1_024

/** Maximum size of a cached value. Code above the backend caches larger values, such as states, in decoded form. */
const MAX_VALUE_BYTES = 1_024

const MAX_KEY_BYTES = 512

/** The size that the memory budget assumes for each entry: about half of the largest possible entry. */
const ENTRY_BYTES = 800

/** Number of insertions between two updates of the budget. */
const BUDGET_INTERVAL = 32

const LIFETIME_MILLIS = 240_000

const isCacheable = (key: string, value: OptionalValue): boolean =>
  key.length <= MAX_KEY_BYTES && (value?.length ?? 0) <= MAX_VALUE_BYTES

export class ReadCache {
  /**
   * The recently used entries. When this map is full it replaces `#old`, which evicts the entries that were not used
   * since the previous replacement. `null` means that the key is known to be absent.
   */
  #young = new Map<string, CompactValue | null>()
  #old = new Map<string, CompactValue | null>()
  /** Disjoint ranges that are known to be empty, as a map from begin key to end key. */
  readonly #emptyRanges = new SortedMap<string>()
  readonly #cacheEntry = new CacheEntry<ReadCache>(processBudget, this, (cache) => cache.clear())
  #insertions = 0
  #clearTimer: ReturnType<typeof setTimeout> | undefined

  has(key: string): boolean {
    return this.#young.has(key) || this.#old.has(key)
  }

  /** Returns the cached value of a key for which `has` returned true. */
  get(key: string): OptionalValue {
    let cached = this.#young.get(key)
    if (cached === undefined) {
      cached = this.#old.get(key) ?? null
      this.#insert(key, cached)
    }
    return cached === null ? undefined : fromCompact(cached)
  }

  isEmpty(begin: string, end: string): boolean {
    const range = this.#emptyRanges.floor(begin)
    return range !== undefined && end <= range[1]
  }

  /** Records a read of one key. */
  recordRead(key: string, value: OptionalValue): void {
    if (isCacheable(key, value)) this.#put(key, value)
  }

  /** Records a range read. Only empty ranges are cached. */
  recordRangeRead(begin: string, end: string, rowCount: number): void {
    if (rowCount === 0 && begin.length + end.length <= MAX_KEY_BYTES) this.#putEmpty(begin, end)
  }

  /** Applies a local commit to the cache, because written values are often read again soon. */
  recordCommit({ clears, writes }: ResolvedWrites): void {
    for (const range of clears) {
      for (const values of [this.#young, this.#old]) {
        for (const key of values.keys()) if (containsKey(range, key)) values.delete(key)
      }
    }
    writes.forEach((value, key) => {
      // Deleted keys are rarely read again, and index entries (empty values) are read as ranges. Such keys are updated
      // only if they are already cached.
      const isLikelyRead = value !== undefined && value.length > 0
      if (!isCacheable(key, value)) this.#remove(key)
      else if (isLikelyRead || this.has(key)) this.#put(key, value)
      if (value !== undefined) this.#removeEmptyRange(key)
    })
  }

  /** Removes the entries that an external commit may have changed. */
  invalidate({ keys, ranges }: ChangeSet): void {
    if (ranges.length > 0) return this.clear()
    for (const key of keys) {
      this.#remove(key)
      this.#removeEmptyRange(key)
    }
  }

  /** Empties the cache. That is safe at any time. */
  clear(): void {
    clearTimeout(this.#clearTimer)
    this.#clearTimer = undefined
    this.#cacheEntry.remove()
    this.#young.clear()
    this.#old.clear()
    this.#emptyRanges.clear()
  }

  #remove(key: string): void {
    this.#young.delete(key)
    this.#old.delete(key)
  }

  #removeEmptyRange(key: string): void {
    const range = this.#emptyRanges.floor(key)
    if (range !== undefined && key < range[1]) this.#emptyRanges.delete(range[0])
  }

  #put(key: string, value: OptionalValue): void {
    this.#insert(key, value === undefined ? null : toCompact(value))
  }

  #insert(key: string, cached: CompactValue | null): void {
    if (this.#young.size >= GENERATION_KEYS) {
      this.#old = this.#young
      this.#young = new Map()
    }
    this.#young.set(key, cached)
    this.#clearTimer ??= setTimeout(() => this.clear(), LIFETIME_MILLIS).unref()
    this.#countInsertion()
  }

  #putEmpty(begin: string, end: string): void {
    if (this.#emptyRanges.size >= MAX_RANGES) this.#emptyRanges.clear()
    const preceding = this.#emptyRanges.floor(begin)
    if (preceding !== undefined && preceding[1] > begin) this.#emptyRanges.delete(preceding[0])
    this.#emptyRanges.deleteRange(begin, end)
    this.#emptyRanges.set(begin, end)
    this.#countInsertion()
  }

  #countInsertion(): void {
    this.#insertions = (this.#insertions + 1) % BUDGET_INTERVAL
    if (this.#insertions > 0) return
    this.#cacheEntry.use(ENTRY_BYTES * (this.#young.size + this.#old.size + this.#emptyRanges.size))
  }
}
