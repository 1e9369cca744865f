/**
 * Spares a subscription to a server's state from reading the whole state after each change. A _replica_ is a copy of
 * the state's stored rows, in memory. The transactions of the same tenant layer hand it their writes, from which it
 * computes the rows of the next version.
 *
 * A subscription needs it only if the state cache cannot serve a version. The cache of a busy server is often ahead of
 * the version that a subscription has read, or behind it.
 *
 * Owner: the feed that loads the state for its subscribers, one load after another (`store/watches/feed.ts`).
 *
 * 1. Only committed writes are applied, although writes are handed over before their commit, which may fail. Each
 *    attempt gives the state a unique version, and names the version that it replaces. The replica follows these links
 *    back from the version in the stored header, so it never reaches a failed attempt.
 * 2. If a link is missing, because another process made that write or too many were waiting, all rows are read.
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import type { Attempt, Keyspace } from "../../store/transaction/attempt/attempt.ts"
import { Overlay } from "../../store/transaction/attempt/overlay.ts"
import type { Definition } from "../definition/model.ts"
import { NO_ROWS, repack, type RowChange } from "../state/packedState.ts"
import { decodeRows } from "../state/packs.ts"
import { type ServerHeader, tryDecode } from "./header.ts"
import type { ServerKeys } from "./layout.ts"
import { readState } from "./state.ts"

/** The most memory that the unapplied writes of a replica take, and what each takes besides its key and value. */
const MAX_UNAPPLIED_BYTES = 4_000_000
const BYTES_PER_WRITE = 500

/** What one attempt has written to the state that had the version `base`. */
interface Change {
  readonly base: string
  readonly writes: Overlay
  readonly bytes: number
}

/** The replicas of a tenant layer, by the key prefixes of their servers. */
const replicasOf = memoizeAcrossCopies(
  "stateReplicas",
  (_services: Keyspace["services"]) => new Map<string, Set<StateReplica>>()
)

const toRowChanges = (writes: Overlay): ReadonlyArray<RowChange> =>
  writes.mutations().map((write) => write.op === "clearRange" ? { key: write.begin, end: write.end } : write)

export class StateReplica {
  readonly #keys: ServerKeys
  /** The rows of one version. They are encoded into one value, `pack`, which takes about their stored size. */
  #copy: { readonly version: string; readonly pack: Bytes.CompactValue } | undefined
  /** The changes by the version that each creates, oldest first. */
  readonly #unapplied = new Map<string, Change>()
  #unappliedBytes = 0

  constructor(keys: ServerKeys) {
    this.#keys = keys
  }

  /** Receives the writes of a tenant layer until the returned function is called. */
  listen({ services }: Keyspace): () => void {
    const all = replicasOf(services)
    const id = this.#keys.prefixString
    const replicas = all.get(id) ?? new Set()
    all.set(id, replicas.add(this))
    return () => {
      replicas.delete(this)
      if (replicas.size === 0) all.delete(id)
    }
  }

  add(version: string, change: Change): void {
    // Strict mode runs an attempt twice.
    this.#unappliedBytes += change.bytes - (this.#unapplied.get(version)?.bytes ?? 0)
    this.#unapplied.set(version, change)
    if (this.#unappliedBytes > MAX_UNAPPLIED_BYTES) this.#dropChangesUpTo(version)
  }

  /** Forgets the rows of a server that was deleted. */
  clear(): void {
    this.#copy = undefined
    this.#unapplied.clear()
    this.#unappliedBytes = 0
  }

  /** Returns the state that `header` describes. It is decoded anew, so it shares no object with any other. */
  read(definition: Definition, header: ServerHeader) {
    // A `packedState` is a small state that the header itself contains, so it needs no replica.
    const known = header.packedState === undefined ? this.#advanceTo(header.version) : undefined
    return Effect.map(readState(definition, this.#keys, header, "feed", known), ({ rows, state }) => {
      if (known === undefined) this.#copy = rows && this.#apply(NO_ROWS, rows, header.version)
      this.#dropChangesUpTo(header.version)
      return state
    })
  }

  // --- internal ---

  /** Returns the rows of a version, if the unapplied changes lead to it. */
  #advanceTo(version: string): ReadonlyArray<KeyValue> | undefined {
    if (this.#copy === undefined) return undefined
    const path: Array<Change> = []
    for (let at = version; at !== this.#copy.version; at = path.at(-1)!.base) {
      if (!this.#unapplied.has(at)) return undefined
      path.push(this.#unapplied.get(at)!)
    }
    const merged = new Overlay()
    for (const { writes } of path.reverse()) writes.copyTo(merged, Tuple.range([], this.#keys.state))
    this.#copy = this.#apply(this.#copy.pack, toRowChanges(merged), version)
    const rows = decodeRows(Bytes.fromCompact(this.#copy.pack))
    return rows.map(({ key, value }) => ({ key: Bytes.concat(this.#keys.state, key), value }))
  }

  #apply(pack: Bytes.CompactValue, changes: ReadonlyArray<RowChange>, version: string) {
    return { version, pack: Bytes.toCompact(Bytes.fromCompact(repack(pack, changes, this.#keys.state.length))) }
  }

  #dropChangesUpTo(version: string): void {
    for (const [oldest, { bytes }] of this.#unapplied) {
      if (!this.#unapplied.has(version)) break
      this.#unapplied.delete(oldest)
      this.#unappliedBytes -= bytes
    }
  }
}

/**
 * Hands the attempt's writes to the server's replicas, if it has any. `base` is the version that a write replaces. The
 * writes are taken just before the commit, so they include later changes by the same attempt, and none that was undone.
 */
export const replicateWrites = (tx: Attempt, keys: ServerKeys, base: string): void => {
  const replicas = replicasOf(tx.keyspace.services).get(keys.prefixString)
  if (replicas === undefined) return
  tx.beforeCommit.push(() => {
    const header = tryDecode(tx.applyWrites(keys.header, undefined))
    if (header === undefined || header.version === base || header.packedState !== undefined) return
    const writes = tx.writesIn(Tuple.range([], keys.state))
    const sizes = toRowChanges(writes).map(({ key, value }) => BYTES_PER_WRITE + key.length + (value?.length ?? 0))
    const change = { base, writes, bytes: sizes.reduce((sum, size) => sum + size, BYTES_PER_WRITE) }
    for (const replica of replicas) replica.add(header.version, change)
  })
}
