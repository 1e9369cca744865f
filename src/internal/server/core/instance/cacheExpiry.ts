/**
 * Evicts the cached states that nobody has used for some minutes. Nothing tells this process that another one has purged
 * a server, so its state would otherwise stay in memory until the cache is full.
 *
 * Owner: the tenant layer's state cache. Its fiber runs only while there are entries, and never reads the store.
 *
 * 1. An entry is renewed only when a transaction has found its version in the store, or has written it. Requests to a
 *    purged server therefore do not keep its old state.
 * 2. An entry is evicted after one whole period without a renewal, and so at most two periods after a purge.
 */
import * as Effect from "effect/Effect"
import type { CacheEntry } from "../../../base/memory/cacheBudget.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"

/** Two periods must be within the ten minutes that `docs/how-to/erasure.md` promises. */
const PERIOD_MILLIS = 240_000

export class CacheExpiry {
  readonly #tenant: TenantRuntime
  /** The entries that were last renewed in this period, and in the one before it. */
  #current = new Set<CacheEntry<any>>()
  #previous = new Set<CacheEntry<any>>()

  constructor(tenant: TenantRuntime) {
    this.#tenant = tenant
  }

  renew(entry: CacheEntry<any>): void {
    if (this.#current.has(entry)) return
    const wasEmpty = this.#isEmpty
    this.#previous.delete(entry)
    this.#current.add(entry)
    if (wasEmpty) this.#tenant.tasks.requestUnsafe(this, this.#evictWhileUsed, this.#tenant.context)
  }

  /** Forgets an entry that has left the cache. */
  remove(entry: CacheEntry<any>): void {
    this.#current.delete(entry)
    this.#previous.delete(entry)
  }

  // --- internal ---

  get #isEmpty(): boolean {
    return this.#current.size + this.#previous.size === 0
  }

  readonly #evictWhileUsed: Effect.Effect<void> = Effect.whileLoop({
    while: () => !this.#isEmpty,
    body: () => Effect.delay(Effect.sync(() => this.#endPeriod()), PERIOD_MILLIS),
    step: () => {}
  })

  #endPeriod(): void {
    const unused = this.#previous
    this.#previous = this.#current
    this.#current = new Set()
    for (const entry of unused) entry.evict()
  }
}
