/**
 * The entries of the state cache that readers have added. They are apart from those of the server's instances, because
 * no handler may receive their states: a handler can change a byte array in place.
 *
 * Owner: the tenant layer's state cache.
 */
import { type CacheBudget, CacheEntry } from "../../../base/memory/cacheBudget.ts"
import { valueBytes } from "../../../base/memory/valueSize.ts"
import type { Definition } from "../../definition/model/model.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"
import type { Recipient } from "../../storage/layout/target.ts"
import type { ServerHeader } from "../../storage/rows/header.ts"
import type { CacheExpiry } from "./cacheExpiry.ts"

/** What an entry takes besides its state. */
const ENTRY_BYTES = 2_000

interface ReadEntry {
  readonly version: string
  readonly state: unknown
  readonly bytes: number
  readonly budgetEntry: CacheEntry<undefined>
}

export class ReadEntries {
  readonly #budget: CacheBudget
  readonly #expiry: CacheExpiry
  /** By the key prefixes of their servers. Two definitions with one name can decode a state differently. */
  readonly #entries = new Map<string, Map<Definition, ReadEntry>>()

  constructor(budget: CacheBudget, expiry: CacheExpiry) {
    this.#budget = budget
    this.#expiry = expiry
  }

  has({ definition, keys }: Recipient): boolean {
    return this.#entries.get(keys.prefixString)?.has(definition) === true
  }

  find({ definition, keys }: Recipient, { version }: ServerHeader): { readonly state: unknown } | undefined {
    const entry = this.#entries.get(keys.prefixString)?.get(definition)
    if (entry?.version !== version) return undefined
    this.#use(entry)
    return entry
  }

  set({ definition, keys }: Recipient, { stateSize = 0, version }: ServerHeader, state: unknown): void {
    const id = keys.prefixString
    this.#entries.get(id)?.get(definition)?.budgetEntry.evict()
    const ofServer = this.#entries.get(id) ?? new Map<Definition, ReadEntry>()
    const budgetEntry = new CacheEntry(this.#budget, undefined, () => {
      this.#expiry.remove(budgetEntry)
      ofServer.delete(definition)
      if (ofServer.size === 0) this.#entries.delete(id)
    })
    // A value can hide its contents, as a `Redacted` does.
    const bytes = ENTRY_BYTES + Math.ceil(Math.max(stateSize, valueBytes(state, stateSize)))
    const entry = { version, state, bytes, budgetEntry }
    this.#entries.set(id, ofServer.set(definition, entry))
    this.#use(entry)
  }

  drop(keys: ServerKeys): void {
    this.#entries.get(keys.prefixString)?.forEach(({ budgetEntry }) => budgetEntry.evict())
  }

  clear(): void {
    for (const ofServer of this.#entries.values()) ofServer.forEach(({ budgetEntry }) => budgetEntry.evict())
  }

  // --- internal ---

  #use({ budgetEntry, bytes }: ReadEntry): void {
    this.#expiry.renew(budgetEntry)
    budgetEntry.use(bytes)
  }
}
