/**
 * The watches of a memory or SQLite store, which wake a waiter when a key no longer has the value that it expects. The
 * commits of this process pass their new values directly. Of an _external commit_, one by another process, only the
 * keys that it may have changed are known, so those that are watched are read again.
 *
 * Owner: `optimisticStore.ts`. Lists are copied before iteration, because a watch callback may arm another watch
 * synchronously.
 *
 * 1. An entry is removed before its watch fires, fails or is cancelled, so each watch is notified at most once.
 * 2. A commit costs nothing for the watches that it cannot affect. An external commit costs one read for each
 *    watched key that it may have changed.
 * 3. Large rechecks run in slices of `SLICE_MILLIS`, with an event loop iteration between slices.
 */
import type { WatchRequest } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { SortedMap } from "../shared/sortedMap.ts"
import { sameValue } from "../shared/values.ts"
import { AFTER_ALL_KEYS, type ChangeSet, intersects } from "./changeSet.ts"
import { keyRange, type OptionalValue, type StringRange } from "./stringRanges.ts"

/** Maximum time for which a recheck blocks the event loop. One read takes a few microseconds. */
const SLICE_MILLIS = 5

/** Maximum number of keys that are re-read synchronously, in the macrotask that detected the change. */
const FIRST_SLICE_KEYS = 64

interface WatchEntry {
  readonly request: WatchRequest
  readonly expected: OptionalValue
}

export class WatchRegistry {
  /** The watches, grouped by key. */
  readonly #entries = new Map<string, Array<WatchEntry>>()
  /** The keys of `#entries` in order, to find those in a range. */
  readonly #sortedKeys = new SortedMap<true>()
  /** The keys to re-read, in FIFO order. */
  readonly #recheckQueue = new Set<string>()
  #isSliceScheduled = false
  readonly #read: (key: string) => OptionalValue
  readonly #onWatchingChange: (state: "watching" | "idle") => void

  /**
   * `read` returns the current value of a key. `onWatchingChange` is called when the first watch is added and when the
   * last one is removed.
   */
  constructor(read: (key: string) => OptionalValue, onWatchingChange: (state: "watching" | "idle") => void) {
    this.#read = read
    this.#onWatchingChange = onWatchingChange
  }

  get isEmpty(): boolean {
    return this.#entries.size === 0
  }

  /** Arms a watch that fires as soon as the key's value differs from `expected`. */
  arm(watch: WatchRequest, expected: OptionalValue): void {
    const key = Bytes.toLatin1(watch.key)
    if (this.isEmpty) this.#onWatchingChange("watching")
    const entry: WatchEntry = { request: watch, expected }
    const entries = this.#entries.get(key)
    if (entries === undefined) {
      this.#entries.set(key, [entry])
      this.#sortedKeys.set(key, true)
    } else entries.push(entry)
    watch.isReliable = true
    const onCancel = () => this.#remove(key, entry)
    watch.onCancel = onCancel
    this.#recheck(key)
  }

  /**
   * Fires the watches affected by `writes`. Iterates over the written keys or the watched keys, whichever is cheaper.
   */
  notifyWrites(writes: ReadonlyMap<string, OptionalValue>): void {
    if (this.isEmpty) return
    if (this.#entries.size > writes.size) return writes.forEach((value, key) => this.#notifyKey(key, value))
    for (const key of Array.from(this.#entries.keys())) if (writes.has(key)) this.#notifyKey(key, writes.get(key))
  }

  /** Fires the watches affected by a range clear, except on keys that the same commit wrote again. */
  notifyClear(range: StringRange, writes: ReadonlyMap<string, OptionalValue>): void {
    for (const [key] of this.#sortedKeys.range(range.begin, range.end)) {
      if (!writes.has(key)) this.#notifyKey(key, undefined)
    }
  }

  /** Re-reads the watched keys that `sets` may include. Iterates like `notifyWrites`. */
  recheck(sets: ReadonlyArray<ChangeSet>): void {
    for (const set of sets) {
      if (set.keys.length + set.ranges.length < this.#entries.size) {
        for (const key of set.keys) if (this.#entries.has(key)) this.#recheckQueue.add(key)
        for (const { begin, end } of set.ranges) {
          for (const [key] of this.#sortedKeys.range(begin, end)) this.#recheckQueue.add(key)
        }
      } else {
        for (const key of this.#entries.keys()) if (intersects([set], keyRange(key))) this.#recheckQueue.add(key)
      }
    }
    this.#recheckSlice(FIRST_SLICE_KEYS)
  }

  /** Fires the watches in directories that were removed, also those on absent keys. */
  fireWithin(prefixes: ReadonlyArray<string>): void {
    const watched = prefixes.flatMap((prefix) => this.#sortedKeys.range(prefix, prefix + AFTER_ALL_KEYS))
    for (const [key] of watched) {
      for (const { request } of this.#entries.get(key)?.slice() ?? []) fireWatch(request)
    }
  }

  fireAll(): void {
    for (const { request } of Array.from(this.#entries.values()).flat()) fireWatch(request)
  }

  /** Removes all watches and fails them with `failure`. */
  failAll(failure: BackendError): void {
    this.#recheckQueue.clear()
    for (const { request } of Array.from(this.#entries.values()).flat()) {
      request.onCancel?.()
      request.fail(failure)
    }
  }

  /** Fires the watches on `key` that expect a value other than `value`. */
  #notifyKey(key: string, value: OptionalValue): void {
    const entries = this.#entries.get(key)
    if (entries === undefined) return
    for (const entry of entries.slice()) if (!sameValue(entry.expected, value)) fireWatch(entry.request)
  }

  #remove(key: string, entry: WatchEntry): void {
    const entries = this.#entries.get(key)
    if (entries === undefined) return
    const index = entries.indexOf(entry)
    if (index < 0) return
    if (entries.length === 1) {
      this.#entries.delete(key)
      this.#sortedKeys.delete(key)
    } else entries.splice(index, 1)
    if (this.isEmpty) this.#onWatchingChange("idle")
  }

  /** Re-reads queued keys for one time slice, and schedules the rest for a later macrotask. */
  #recheckSlice(maxKeys: number): void {
    if (this.#recheckQueue.size === 0) return
    const start = performance.now()
    let remaining = maxKeys
    for (const key of this.#recheckQueue) {
      if (remaining <= 0 || performance.now() - start > SLICE_MILLIS) break
      remaining--
      this.#recheckQueue.delete(key)
      this.#recheck(key)
    }
    if (this.#recheckQueue.size === 0 || this.#isSliceScheduled) return
    this.#isSliceScheduled = true
    setImmediate(() => {
      this.#isSliceScheduled = false
      this.#recheckSlice(Infinity)
    })
  }

  #recheck(key: string): void {
    const entries = this.#entries.get(key)
    if (entries === undefined) return
    try {
      this.#notifyKey(key, this.#read(key))
    } catch {
      // Fire the watches. The woken fibers read the key themselves and receive the error.
      for (const entry of entries.slice()) fireWatch(entry.request)
    }
  }
}

/** Removes a watch and fires it. */
export const fireWatch = (watch: WatchRequest): void => {
  watch.onCancel?.()
  watch.fire()
}
