/**
 * The one budget of a process for the memory that its caches take. Cached states, events and executions share it,
 * because separate limits could add up to more than the heap.
 *
 * Owner: the process, whose copies of the library share it. The owner of an entry removes it when it drops the data or
 * closes. A simulated process can be killed before that, so it has a budget of its own, which ends with it.
 *
 * 1. The entries' estimated bytes never exceed the limit. The least recently used entries are evicted first, but an
 *    entry that exceeds the limit by itself evicts no other.
 * 2. The limit is the smallest `maxCacheBytes` of the open layers, or the default if none has that option.
 * 3. Any cache can cause an eviction from any other, even during a commit. An eviction therefore runs no application
 *    code.
 * 4. An _unmeasured_ entry can hold far more than its estimate, as a workflow's function does with a document that it has
 *    parsed. Such entries are also evicted when a garbage collection leaves the heap more than half full.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { LinkedList, type ListNode } from "../collections/linkedList.ts"
import { memoizeAcrossCopies, sharedValue } from "../platform/acrossCopies.ts"
import { observeLiveShare, readOldGenerationBytes } from "./heapLimit.ts"

/** The highest default limit. It leaves room for the largest state, of 8,000,000 stored bytes in small parts. */
const MAX_DEFAULT_BYTES = 256_000_000

/** The rest of the old generation is for the application, the work in progress and the errors of the estimates. */
const HEAP_SHARE = 1 / 4

const readDefaultLimit = (): number => Math.min(MAX_DEFAULT_BYTES, HEAP_SHARE * readOldGenerationBytes())

export const makeCacheBudget = () => ({
  /** The `maxCacheBytes` of the open layers. */
  limits: [] as Array<number>,
  limitBytes: readDefaultLimit(),
  totalBytes: 0,
  /** From least to most recently used. */
  entries: new LinkedList<CacheEntry<any>>(),
  /** The unmeasured ones among them, in the same order. */
  unmeasured: new Set<CacheEntry<any>>()
})

export type CacheBudget = ReturnType<typeof makeCacheBudget>

export const processBudget: CacheBudget = memoizeAcrossCopies("cacheBudget", makeCacheBudget)(globalThis)

export const CurrentCacheBudget = Context.Reference("effect-dgen/CurrentCacheBudget", {
  defaultValue: () => processBudget
})

const evictExcess = (budget: CacheBudget): void => {
  while (budget.totalBytes > budget.limitBytes) budget.entries.first!.evict()
}

/**
 * The shares of the heap in use from which unmeasured entries are evicted, and from which all are. V8 collects again at the
 * latest when half of the free heap is taken, so a heap that was below the first is below the second at the next look.
 */
const [TIGHT_SHARE, FULL_SHARE] = [1 / 2, 3 / 4]

/** Evicts the least recently used of the unmeasured entries: the more, the fuller the heap is. */
export const giveWay = ({ unmeasured }: CacheBudget, liveShare: number): void => {
  const count = Math.ceil(unmeasured.size * (liveShare - TIGHT_SHARE) / (FULL_SHARE - TIGHT_SHARE))
  for (const entry of unmeasured.values().take(Math.max(0, count)).toArray()) entry.evict()
}

/** Applies a layer's `maxCacheBytes` until the scope closes. */
export const limitCache = Effect.fnUntraced(function*(bytes: number | undefined) {
  if (bytes === undefined) return
  const budget = yield* CurrentCacheBudget
  const { limits } = budget
  const change = (update: () => void) =>
    Effect.sync(() => {
      update()
      budget.limitBytes = limits.length === 0 ? readDefaultLimit() : limits.reduce((a, b) => Math.min(a, b))
      evictExcess(budget)
    })
  yield* Effect.acquireRelease(
    change(() => limits.push(bytes)),
    () => change(() => limits.splice(limits.indexOf(bytes), 1))
  )
})

/** The share of the budget for data that is evicted together. */
export class CacheEntry<A> {
  readonly #budget: CacheBudget
  readonly #owner: A
  readonly #onEvicted: (owner: A) => void
  #node: ListNode<CacheEntry<A>> | undefined
  #bytes = 0

  constructor(budget: CacheBudget, owner: A, onEvicted: (owner: A) => void) {
    this.#budget = budget
    this.#owner = owner
    this.#onEvicted = onEvicted
  }

  /** Records a use of the data and its size in whole bytes. Evicts entries, possibly this one, until the limit holds. */
  use(bytes: number): void {
    const budget = this.#budget
    if (bytes > budget.limitBytes) return this.evict()
    this.remove()
    this.#bytes = bytes
    budget.totalBytes += bytes
    this.#node = budget.entries.append(this)
    evictExcess(budget)
  }

  /** Like `use`, for data of which `bytes` may be only a small part. */
  useUnmeasured(bytes: number): void {
    // A simulated process does not depend on the real heap, so that its seed repeats it.
    sharedValue("heapObserver", () => observeLiveShare((share) => giveWay(processBudget, share)))
    this.use(bytes)
    if (bytes <= this.#budget.limitBytes) this.#budget.unmeasured.add(this)
  }

  remove(): void {
    this.#budget.unmeasured.delete(this)
    const wasCounted = this.#budget.entries.remove(this.#node)
    if (wasCounted) this.#budget.totalBytes -= this.#bytes
  }

  evict(): void {
    this.remove()
    this.#onEvicted(this.#owner)
  }
}
