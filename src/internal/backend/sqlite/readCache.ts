/**
 * A cache of single-key values and empty ranges. It saves queries for frequent reads, such as a state's version, a
 * counter, or the check for an empty queue.
 *
 * Owner: `store.ts`, which reports every read, every check for external commits and every local commit.
 *
 * 1. All entries reflect one state of the store: the state at the last check that found no external commit, plus later
 *    local commits.
 * 2. Reads since that check are unconfirmed. They enter the cache only when another check finds no external commit.
 * 3. Memory use is bounded by the number and size of entries, regardless of the size of the store.
 */
import { type CompactValue, fromCompact, toCompact } from "../../encoding/bytes.ts"
import { containsKey, type OptionalValue, type ResolvedWrites } from "../embedded/pendingCommit.ts"
import { SortedMap } from "../embedded/sortedMap.ts"

/**
 * Maximum number of keys in each of the two generations. This is enough for the servers (actors) that are busy at one
 * time, and limits the cache to a few megabytes.
 */
const GENERATION_KEYS = 1_024

const MAX_RANGES = 1_024

/** Maximum size of a cached value. Code above the backend caches larger values, such as states, in decoded form. */
const MAX_VALUE_BYTES = 1_024

const MAX_KEY_BYTES = 512

const isCacheable = (key: string, value: OptionalValue): boolean =>
  key.length <= MAX_KEY_BYTES && (value?.length ?? 0) <= MAX_VALUE_BYTES

export class ReadCache {
  /** The young generation. `null` means that the key is known to be absent. */
  #young = new Map<string, CompactValue | null>()
  #old = new Map<string, CompactValue | null>()
  /** Disjoint ranges that are known to be empty, as a map from begin key to end key. */
  readonly #emptyRanges = new SortedMap<string>()
  #unconfirmedKeys: Array<readonly [key: string, value: OptionalValue]> = []
  #unconfirmedRanges: Array<readonly [begin: string, end: string]> = []
  /** Whether anything was read since the last check, including values too large to cache (invariant 2). */
  hasUnconfirmedReads = false

  has(key: string): boolean {
    return this.#young.has(key) || this.#old.has(key)
  }

  /** Returns the cached value of a key for which `has` returned true. */
  get(key: string): OptionalValue {
    let cached = this.#young.get(key)
    if (cached === undefined) this.#insert(key, cached = this.#old.get(key) ?? null)
    return cached === null ? undefined : fromCompact(cached)
  }

  isEmpty(begin: string, end: string): boolean {
    const range = this.#emptyRanges.floor(begin)
    return range !== undefined && end <= range[1]
  }

  /** Records an unconfirmed read of one key. */
  recordRead(key: string, value: OptionalValue): void {
    this.hasUnconfirmedReads = true
    if (isCacheable(key, value)) this.#unconfirmedKeys.push([key, value])
  }

  /** Records an unconfirmed range read. Only empty ranges are cached. */
  recordRangeRead(begin: string, end: string, rowCount: number): void {
    this.hasUnconfirmedReads = true
    if (rowCount === 0 && begin.length + end.length <= MAX_KEY_BYTES) this.#unconfirmedRanges.push([begin, end])
  }

  /** Caches the unconfirmed reads. Called after a check that found no external commit (invariant 1). */
  confirm(): void {
    if (!this.hasUnconfirmedReads) return
    for (const [key, value] of this.#unconfirmedKeys) this.#put(key, value)
    for (const [begin, end] of this.#unconfirmedRanges) this.#putEmpty(begin, end)
    this.#discardUnconfirmed()
  }

  /** Applies a local commit to the cache, because written values are often read again soon. */
  recordCommit({ clears, writes }: ResolvedWrites): void {
    // An unconfirmed read may be older than this commit.
    this.#discardUnconfirmed()
    for (const range of clears) {
      for (const values of [this.#young, this.#old]) {
        for (const key of values.keys()) if (containsKey(range, key)) values.delete(key)
      }
    }
    writes.forEach((value, key) => {
      if (!isCacheable(key, value)) {
        this.#young.delete(key)
        this.#old.delete(key)
        // Deleted keys are rarely read again, and index entries (empty values) are read as ranges. Such keys are
        // updated only if they are already cached.
      } else if ((value !== undefined && value.length > 0) || this.has(key)) this.#put(key, value)
      if (value === undefined) return
      const range = this.#emptyRanges.floor(key)
      if (range !== undefined && key < range[1]) this.#emptyRanges.delete(range[0])
    })
  }

  /** Empties the cache. Called after an external commit, or when the state of the store is unknown. */
  clear(): void {
    this.#discardUnconfirmed()
    this.#young.clear()
    this.#old.clear()
    this.#emptyRanges.clear()
  }

  #discardUnconfirmed(): void {
    this.hasUnconfirmedReads = false
    this.#unconfirmedKeys = []
    this.#unconfirmedRanges = []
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
  }

  #putEmpty(begin: string, end: string): void {
    if (this.#emptyRanges.size >= MAX_RANGES) this.#emptyRanges.clear()
    const preceding = this.#emptyRanges.floor(begin)
    if (preceding !== undefined && preceding[1] > begin) this.#emptyRanges.delete(preceding[0])
    for (const [other] of this.#emptyRanges.range(begin, end)) this.#emptyRanges.delete(other)
    this.#emptyRanges.set(begin, end)
  }
}
