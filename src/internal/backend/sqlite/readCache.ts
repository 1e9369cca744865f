/**
 * What a store is known to hold, so that what is read again and again (the version of a state, a counter, the emptiness of
 * a queue) costs no query: values of single keys, and ranges that are empty.
 *
 * Owner: a driver, which tells it of every read, of every look whether others changed the store, and of its own
 * commits.
 *
 * 1. All entries are of one state of the store: that of the last look that found no change by others, with this process's
 *    own commits since.
 * 2. What was read since that look is unconfirmed: it is used only after a look that found no change.
 * 3. Memory is bounded: few, short values, whatever the size of the store.
 */
import { fromKept, type Kept, toKept } from "../../encoding/bytes.ts"
import { type ResolvedWrites, containsKey, type OptionalValue } from "../embedded/pendingCommit.ts"
import { SortedMap } from "../embedded/sortedMap.ts"

/** Two generations of these are kept: enough for the servers that are busy at one time; some megabytes at the most. */
const GENERATION_KEYS = 1_024

const MAX_RANGES = 1_024

/** Longer values, such as states, are kept decoded by those who use them. */
const MAX_VALUE_BYTES = 1_024

const MAX_KEY_BYTES = 512

const isCacheable = (key: string, value: OptionalValue): boolean =>
  key.length <= MAX_KEY_BYTES && (value?.length ?? 0) <= MAX_VALUE_BYTES

export class ReadCache {
  /** `null` for a key that is known to have no value. */
  #young = new Map<string, Kept | null>()
  #old = new Map<string, Kept | null>()
  /** The ends of ranges without keys by their begins; disjoint. */
  readonly #emptyRanges = new SortedMap<string>()
  #unconfirmedKeys: Array<readonly [key: string, value: OptionalValue]> = []
  #unconfirmedRanges: Array<readonly [begin: string, end: string]> = []
  /** Whether something was read since the last look, also what is too long to be kept (2). */
  hasUnconfirmedReads = false

  has(key: string): boolean {
    return this.#young.has(key) || this.#old.has(key)
  }

  /** The value of a key that `has` found. */
  get(key: string): OptionalValue {
    let cached = this.#young.get(key)
    if (cached === undefined) this.#insert(key, cached = this.#old.get(key) ?? null)
    return cached === null ? undefined : fromKept(cached)
  }

  isEmpty(begin: string, end: string): boolean {
    const range = this.#emptyRanges.floor(begin)
    return range !== undefined && end <= range[1]
  }

  /** A key was read from the store. */
  recordRead(key: string, value: OptionalValue): void {
    this.hasUnconfirmedReads = true
    if (isCacheable(key, value)) this.#unconfirmedKeys.push([key, value])
  }

  /** A range was read from the store: `rows` of its keys were found. */
  recordRangeRead(begin: string, end: string, rowCount: number): void {
    this.hasUnconfirmedReads = true
    if (rowCount === 0 && begin.length + end.length <= MAX_KEY_BYTES) this.#unconfirmedRanges.push([begin, end])
  }

  /** A look found no change: what was read since the last one is of the same state (1). */
  confirm(): void {
    if (!this.hasUnconfirmedReads) return
    for (const [key, value] of this.#unconfirmedKeys) this.#put(key, value)
    for (const [begin, end] of this.#unconfirmedRanges) this.#putEmpty(begin, end)
    this.#discardUnconfirmed()
  }

  /** This process committed: what it wrote is known, as it is often read again soon. */
  recordCommit({ clears, writes }: ResolvedWrites): void {
    // an unconfirmed value may be older than the one that was written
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
        // most of what is cleared was read for the last time, and entries of indexes are read as ranges
      } else if ((value !== undefined && value.length > 0) || this.has(key)) this.#put(key, value)
      if (value === undefined) return
      const range = this.#emptyRanges.floor(key)
      if (range !== undefined && key < range[1]) this.#emptyRanges.delete(range[0])
    })
  }

  /** Others changed the store, or nobody knows. */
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
    this.#insert(key, value === undefined ? null : toKept(value))
  }

  #insert(key: string, cached: Kept | null): void {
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
