/**
 * The watches that commits armed, for a store whose changes pass through this process or are looked for.
 *
 * Owner: the store. Lists are copied before they are walked: who is told may arm the next watch at once.
 *
 * 1. An entry is removed before its watch fires, fails or is cancelled, so each is told at most once.
 * 2. What others changed costs a read for each watched key that may be among it, and nothing for the other watches.
 * 3. Many reads are done in slices of `SLICE_MILLIS`, between which the event loop goes round.
 */
import type { WatchRequest } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import type { ChangeSummary } from "./changeSummary.ts"
import { type StringRange, sameValue, type OptionalValue } from "./pendingCommit.ts"

/** So long the watches may keep everything else waiting; a read takes some microseconds. */
const SLICE_MILLIS = 5

/** So many keys are read at once, in the macrotask that found the change. */
const FIRST_SLICE_KEYS = 64

interface WatchEntry {
  readonly key: string
  readonly request: WatchRequest
  readonly expected: OptionalValue
}

const NONE: ReadonlyArray<WatchEntry> = []

export class WatchRegistry {
  /** The watches by the hashes of their keys. */
  readonly #entries = new Map<number, Array<WatchEntry>>()
  #count = 0
  /** The keys that are to be read again, oldest demand first. */
  readonly #recheckQueue = new Set<string>()
  #isSliceScheduled = false
  readonly #read: (key: string) => OptionalValue
  readonly #onWatchingChange: (some: boolean) => void

  /** `read` gives the present value of a key; `some` is told when the first watch comes and when the last one goes. */
  constructor(read: (key: string) => OptionalValue, some: (some: boolean) => void) {
    this.#read = read
    this.#onWatchingChange = some
  }

  /** Arms a watch that fires as soon as the key's value is not `expected`. */
  arm(watch: WatchRequest, expected: OptionalValue): void {
    const key = Bytes.toText(watch.key)
    const hash = Bytes.hash(key)
    if (this.#count++ === 0) this.#onWatchingChange(true)
    const entry: WatchEntry = { key, request: watch, expected }
    const entries = this.#entries.get(hash)
    if (entries === undefined) this.#entries.set(hash, [entry])
    else entries.push(entry)
    watch.isReliable = true
    watch.onCancel = () => this.#remove(hash, entry)
    this.#recheck(key)
  }

  /** A key has a value now. */
  notifyKey(key: string, value: OptionalValue): void {
    for (const entry of this.#entriesForKey(key)) if (!sameValue(entry.expected, value)) fireWatch(entry.request)
  }

  /** Keys have values now; the fewer of the written and the watched ones are gone through. */
  notifyWrites(writes: ReadonlyMap<string, OptionalValue>): void {
    if (this.#count === 0) return
    if (this.#count > 2 * writes.size) return writes.forEach((value, key) => this.notifyKey(key, value))
    const watched: Array<string> = []
    for (const entries of this.#entries.values()) for (const { key } of entries) if (writes.has(key)) watched.push(key)
    for (const key of watched) this.notifyKey(key, writes.get(key))
  }

  /** All keys of a range are gone, but those that were written again. */
  notifyClear(range: StringRange, writes: ReadonlyMap<string, OptionalValue>): void {
    for (const key of this.#keysInRange(range)) if (!writes.has(key)) this.notifyKey(key, undefined)
  }

  /** Compares the watched keys that others may have changed. */
  recheck(changes: ChangeSummary): void {
    for (const hash of changes.hashes) for (const entry of this.#entries.get(hash) ?? NONE) this.#recheckQueue.add(entry.key)
    for (const range of changes.ranges) for (const key of this.#keysInRange(range)) this.#recheckQueue.add(key)
    this.#recheckSlice(FIRST_SLICE_KEYS)
  }

  /** Compares all watched keys. */
  recheckAll(): void {
    for (const entries of this.#entries.values()) for (const { key } of entries) this.#recheckQueue.add(key)
    this.#recheckSlice(FIRST_SLICE_KEYS)
  }

  /** Ends all watches. */
  failAll(failure: BackendError): void {
    this.#recheckQueue.clear()
    for (const entries of Array.from(this.#entries.values())) {
      for (const { request } of Array.from(entries)) {
        request.onCancel?.()
        request.fail(failure)
      }
    }
  }

  #entriesForKey(key: string): ReadonlyArray<WatchEntry> {
    if (this.#count === 0) return NONE
    return this.#entries.get(Bytes.hash(key))?.filter((entry) => entry.key === key) ?? NONE
  }

  #keysInRange({ begin, end }: StringRange): ReadonlyArray<string> {
    const keys: Array<string> = []
    for (const entries of this.#entries.values()) {
      for (const { key } of entries) if (begin <= key && key < end) keys.push(key)
    }
    return keys
  }

  #remove(hash: number, entry: WatchEntry): void {
    const entries = this.#entries.get(hash)
    const index = entries === undefined ? -1 : entries.indexOf(entry)
    if (entries === undefined || index < 0) return
    if (entries.length === 1) this.#entries.delete(hash)
    else entries.splice(index, 1)
    if (--this.#count === 0) this.#onWatchingChange(false)
  }

  /** Reads keys again, and leaves to later macrotasks what takes long (3). */
  #recheckSlice(maxKeys: number): void {
    if (this.#recheckQueue.size === 0) return
    const start = performance.now()
    let remaining = maxKeys
    for (const key of this.#recheckQueue) {
      if (remaining-- <= 0 || performance.now() - start > SLICE_MILLIS) break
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
    const entries = this.#entriesForKey(key)
    if (entries.length === 0) return
    try {
      this.notifyKey(key, this.#read(key))
    } catch {
      // who watches looks for himself, and meets the error
      for (const entry of entries) fireWatch(entry.request)
    }
  }
}

/** Takes a watch out, and fires it. */
export const fireWatch = (watch: WatchRequest): void => {
  watch.onCancel?.()
  watch.fire()
}
