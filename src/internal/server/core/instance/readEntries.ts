/**
 * The entries of the state cache that readers have added. They are apart from those of the server's instances, because
 * no handler may receive their states: a handler can change a byte array in place.
 *
 * Owner: the tenant layer's state cache.
 *
 * 1. Nothing tells this process that another one has deleted a server. So the headers of all entries are read every
 *    `CHECK_MILLIS`, and an entry is dropped unless its header still has its version. Purged data thus leaves memory.
 * 2. An entry that nobody has used for `MAX_IDLE_CHECKS` checks is dropped too. The checks end with the last entry.
 */
import * as Arr from "effect/Array"
import * as Effect from "effect/Effect"
import { type CacheBudget, CacheEntry } from "../../../base/memory/cacheBudget.ts"
import { valueBytes } from "../../../base/memory/valueSize.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import type { Definition } from "../../definition/model.ts"
import { type ServerHeader, tryDecode } from "../../storage/header.ts"
import type { ServerKeys } from "../../storage/layout.ts"
import type { Recipient } from "../../storage/target.ts"

const CHECK_MILLIS = 2_000

/** Long enough that a busy process, which would then have to load all states again, does not reach it. */
const CHECK_TIMEOUT_MILLIS = 10_000

const MAX_IDLE_CHECKS = 30

/** The number of headers that one transaction reads. */
const CHECK_BATCH_SIZE = 256

/** What an entry takes besides its state, which is mostly its server's keys. */
const ENTRY_BYTES = 2_000

interface ReadEntry extends Recipient {
  readonly version: string
  readonly state: unknown
  readonly bytes: number
  readonly budgetEntry: CacheEntry<undefined>
  idleChecks: number
}

export class ReadEntries {
  readonly #tenant: TenantRuntime
  readonly #budget: CacheBudget
  /** By the key prefixes of their servers. Two definitions with one name can decode a state differently. */
  readonly #entries = new Map<string, Map<Definition, ReadEntry>>()

  constructor(tenant: TenantRuntime, budget: CacheBudget) {
    this.#tenant = tenant
    this.#budget = budget
  }

  has({ definition, keys }: Recipient): boolean {
    return this.#entries.get(keys.prefixString)?.has(definition) === true
  }

  find({ definition, keys }: Recipient, { version }: ServerHeader): { readonly state: unknown } | undefined {
    const entry = this.#entries.get(keys.prefixString)?.get(definition)
    if (entry?.version !== version) return undefined
    entry.idleChecks = 0
    entry.budgetEntry.use(entry.bytes)
    return entry
  }

  set({ definition, keys }: Recipient, { stateSize = 0, version }: ServerHeader, state: unknown): void {
    const id = keys.prefixString
    const ofServer = this.#entries.get(id) ?? new Map<Definition, ReadEntry>()
    ofServer.get(definition)?.budgetEntry.remove()
    const budgetEntry = new CacheEntry(this.#budget, undefined, () => {
      if (ofServer.get(definition)?.budgetEntry !== budgetEntry) return
      ofServer.delete(definition)
      if (ofServer.size === 0) this.#entries.delete(id)
    })
    // A value can hide its contents, as a `Redacted` does.
    const bytes = ENTRY_BYTES + Math.ceil(Math.max(stateSize, valueBytes(state, stateSize)))
    this.#entries.set(
      id,
      ofServer.set(definition, { definition, keys, version, state, bytes, budgetEntry, idleChecks: 0 })
    )
    budgetEntry.use(bytes)
    this.#tenant.tasks.requestUnsafe(this, this.#checkWhileUsed, this.#tenant.context)
  }

  drop(keys: ServerKeys): void {
    this.#entries.get(keys.prefixString)?.forEach(({ budgetEntry }) => budgetEntry.evict())
  }

  clear(): void {
    for (const { budgetEntry } of this.#all()) budgetEntry.evict()
  }

  // --- internal ---

  #all(): ReadonlyArray<ReadEntry> {
    return [...this.#entries.values()].flatMap((ofServer) => [...ofServer.values()])
  }

  readonly #checkWhileUsed: Effect.Effect<void> = Effect.whileLoop({
    while: () => this.#entries.size > 0,
    body: () => Effect.delay(Effect.suspend(() => this.#checkAll()), CHECK_MILLIS),
    step: () => {}
  })

  /** If the store does not answer, nothing shows that the servers still exist, so all entries are dropped. */
  #checkAll(): Effect.Effect<void> {
    for (const entry of this.#all()) if (++entry.idleChecks > MAX_IDLE_CHECKS) entry.budgetEntry.evict()
    const check = (batch: ReadonlyArray<ReadEntry>) =>
      runTransaction(this.#tenant, (tx) => allReads(batch.map(({ keys }) => tx.get(keys.header, "snapshot")))).pipe(
        Effect.timeout(CHECK_TIMEOUT_MILLIS),
        Effect.map((headers) =>
          batch.forEach(({ budgetEntry, version }, index) => {
            if (tryDecode(headers[index])?.version !== version) budgetEntry.evict()
          })
        )
      )
    const checks = Effect.forEach(Arr.chunksOf(this.#all(), CHECK_BATCH_SIZE), check, { discard: true })
    return Effect.catch(checks, () => Effect.sync(() => this.clear()))
  }
}
