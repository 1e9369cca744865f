/**
 * A replica is a subscription's copy of the stored rows of a server's state. The transactions of the same tenant layer
 * hand it their writes, so that the subscription can decode the next state without reading the unchanged rows again.
 *
 * It holds bytes and not the server's cached state, for two reasons. A subscriber or a handler could mutate that value.
 * And the cache of a busy server is usually ahead of the header that a subscription has read, or behind it.
 *
 * Owner: a feed (`store/watches/feed.ts`), whose loads run one after another.
 *
 * 1. Writes are recorded before their commit, which may fail. They are applied only on the way to a version that the
 *    feed has read in the stored header. A version is unique to its transaction attempt, so only committed writes are.
 * 2. If a write is missing, because another process made it or too many were waiting, the feed reads all rows.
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

/** The most memory that the waiting writes of a replica take, and what each takes besides its key and value. */
const MAX_WAITING_BYTES = 4_000_000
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
  /** The rows of one version. As a pack, they take about their stored size. */
  #copy: { readonly version: string; readonly pack: Bytes.CompactValue } | undefined
  /** The changes by the version that each creates, oldest first. */
  readonly #waiting = new Map<string, Change>()
  #waitingBytes = 0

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
    this.#waitingBytes += change.bytes - (this.#waiting.get(version)?.bytes ?? 0)
    this.#waiting.set(version, change)
    if (this.#waitingBytes > MAX_WAITING_BYTES) this.#forgetThrough(version)
  }

  /** Returns the state that `header` describes. It is decoded anew, so it shares no object with any other. */
  read(definition: Definition, header: ServerHeader) {
    const known = header.packedState === undefined ? this.#advanceTo(header.version) : undefined
    return Effect.map(readState(definition, this.#keys, header, "feed", known), ({ rows, state }) => {
      if (known === undefined) this.#copy = rows && this.#apply(NO_ROWS, rows, header.version)
      this.#forgetThrough(header.version)
      return state
    })
  }

  // --- internal ---

  /** Returns the rows of a version, if the waiting changes lead to it. */
  #advanceTo(version: string): ReadonlyArray<KeyValue> | undefined {
    if (this.#copy === undefined) return undefined
    const path: Array<Change> = []
    for (let at = version; at !== this.#copy.version; at = path.at(-1)!.base) {
      if (!this.#waiting.has(at)) return undefined
      path.push(this.#waiting.get(at)!)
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

  #forgetThrough(version: string): void {
    for (const [oldest, { bytes }] of this.#waiting) {
      if (!this.#waiting.has(version)) break
      this.#waiting.delete(oldest)
      this.#waitingBytes -= bytes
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
