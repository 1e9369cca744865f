/**
 * The budget of the heap that cached states take (rule G6). It covers hosts, guests, started servers and `callTx`.
 *
 * Owner: the process. The owner of an entry removes it when it drops the state or closes.
 *
 * 1. The entries' estimated bytes never exceed the limit. The least recently used entries are evicted first, but a state
 *    that exceeds the limit by itself evicts no other.
 * 2. The limit is the smallest `maxCacheBytes` of the open layers, or the default if none has that option.
 * 3. An eviction is safe at any time, because a cached state only saves a read (rule R17).
 */
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import * as StateCodec from "../../../StateCodec.ts"
import { LinkedList, type ListNode } from "../../base/runtime/linkedList.ts"
import { OutdatedState } from "../storage/state.ts"

/** It leaves room for the largest state, of 8,000,000 stored bytes in small parts. */
const DEFAULT_LIMIT_BYTES = 256_000_000

/** What an activation, or an entry of the `callTx` cache, takes besides its state. */
export const ENTRY_BYTES = 5_000

/** The share by which a state's size must change before its parts are examined again. */
const RESAMPLE_SHARE = 1 / 8

/** The assumed ratio of heap to stored size for a migrated state that has not been written, and so has no stored shape. */
const OUTDATED_FACTOR = 10

const limits: Array<number> = []
let limitBytes = DEFAULT_LIMIT_BYTES
let totalBytes = 0

/** From least to most recently used. */
const entries = new LinkedList<CacheEntry<any>>()

const isOverLimit = (): boolean => totalBytes > limitBytes

const evictExcess = (): void => {
  while (isOverLimit()) entries.first!.evict()
}

/** Applies a layer's `maxCacheBytes` until the scope closes (invariant 2). */
export const limitCache = (bytes: number | undefined): Effect.Effect<void, never, Scope.Scope> => {
  const change = (update: () => void) =>
    Effect.sync(() => {
      update()
      limitBytes = limits.length === 0 ? DEFAULT_LIMIT_BYTES : limits.reduce((a, b) => Math.min(a, b))
      evictExcess()
    })
  return bytes === undefined ? Effect.void : Effect.acquireRelease(
    change(() => limits.push(bytes)),
    () => change(() => limits.splice(limits.indexOf(bytes), 1))
  )
}

/** The share of the budget that belongs to one server in one cache. */
export class CacheEntry<A> {
  readonly #owner: A
  readonly #onEvicted: (owner: A) => void
  #node: ListNode<CacheEntry<A>> | undefined
  #bytes = 0
  #sampledSize = 0
  #overheadBytes = 0

  constructor(owner: A, onEvicted: (owner: A) => void) {
    this.#owner = owner
    this.#onEvicted = onEvicted
  }

  /** Records a use of the cached state, and evicts entries, possibly this one, until the limit holds (invariant 1). */
  use(stored: StateCodec.Stored<unknown> | OutdatedState | undefined, otherBytes: number): void {
    const bytes = otherBytes + this.#estimate(stored)
    if (bytes > limitBytes) return this.evict()
    this.remove()
    totalBytes += this.#bytes = bytes
    this.#node = entries.append(this)
    evictExcess()
  }

  remove(): void {
    if (entries.remove(this.#node)) totalBytes -= this.#bytes
  }

  evict(): void {
    this.remove()
    this.#onEvicted(this.#owner)
  }

  #estimate(stored: StateCodec.Stored<unknown> | OutdatedState | undefined): number {
    if (stored === undefined) return 0
    if (stored instanceof OutdatedState) return OUTDATED_FACTOR * stored.size
    if (Math.abs(stored.size - this.#sampledSize) > RESAMPLE_SHARE * this.#sampledSize) {
      this.#sampledSize = stored.size
      this.#overheadBytes = Math.ceil(StateCodec.heapOverhead(stored))
    }
    return stored.size + this.#overheadBytes
  }
}
