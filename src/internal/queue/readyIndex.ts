/**
 * The _ready index_ of a definition has a _ready marker_ for each hosted server with pending work, so that hosts find
 * these servers without watching every queue. A _host_ runs a definition's servers in one process whenever they have
 * work, and such servers are _hosted_. The module also declares the list and the count of all servers.
 *
 * The invariants prevent a message that no host finds: a host reads to the end of a queue, a sender commits a message
 * and the ready marker, and the host then clears that marker.
 *
 * 1. A transaction that gives a hosted server work also writes its ready marker, with a unique value, and notifies the
 *    server's host. These are blind writes, so enqueues never conflict.
 * 2. A transaction may clear a ready marker only if it has read to the end of the server's queue, has a read conflict
 *    on the marker, and has not itself marked the server ready.
 */
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../base/encoding/bytes.ts"
import { hashString } from "../base/encoding/hashString.ts"
import { singleKeyRange } from "../base/encoding/singleKey.ts"
import { unpackOrEmpty } from "../base/encoding/unpackOrEmpty.ts"
import * as Key from "../store/table/key.ts"
import * as Table from "../store/table/table.ts"
import * as Value from "../store/table/value.ts"
import type { Attempt } from "../store/transaction/attempt/attempt.ts"
import { IndexKeys, type LogName, notifyReady } from "./notificationLog.ts"
import { cachePerDefinition, DefinitionSpace } from "./spaces.ts"

/**
 * Number of shards per definition. Servers are placed on hosts by shard, and each host watches only its own shards, so
 * a notification wakes one host. A single host watches all shards, which limits their number.
 */
export const SHARD_COUNT = 32

/** The names of all notification logs of a definition. */
export const LOG_NAMES: ReadonlyArray<LogName> = ["all", ...Array.from({ length: SHARD_COUNT }, (_, shard) => shard)]

export const ServerList = Table.make(DefinitionSpace, "list", {
  key: [Key.tuid],
  value: Value.custom<"stored" | "killed">(
    (entry) => entry === "stored" ? new Uint8Array(0) : Uint8Array.of(1),
    (bytes) => bytes.length === 0 ? "stored" : "killed"
  ),
  about: "Every server that has a state. A kill that takes two transactions marks the entry in the first."
})

/** Changed by atomic addition and read only from snapshots, so that it causes no conflicts. */
export const ServerCount = Table.make(DefinitionSpace, "count", {
  key: [],
  value: Value.counter,
  about: "The number of servers that have a state.",
  isHot: true
})

export const ReadyMarkers = Table.make(DefinitionSpace, "ready", {
  key: [Key.integer("shard"), Key.tuid],
  value: Value.bytes,
  about: "The ready index. A ready marker holds the id of the transaction attempt that wrote it.",
  isHot: true
})

export { IndexKeys }

export const getIndexKeys = cachePerDefinition((tenantPrefix, name) => new IndexKeys(tenantPrefix, name))

/** Returns the key prefix of each shard's ready markers. */
export const shardPrefixes = (indexes: IndexKeys): ReadonlyArray<Uint8Array> =>
  Array.from({ length: SHARD_COUNT }, (_, shard) => ReadyMarkers.of(indexes).pack([shard]))

/** Returns the FNV-1a hash of `bytes`, passed through a final bit mixer, as an unsigned 32-bit integer. */
export const hash = (bytes: Uint8Array, seed?: number): number => {
  let value = hashString(Bytes.toLatin1(bytes), seed)
  value = Math.imul(value ^ (value >>> 16), 0x85ebca6b)
  value = Math.imul(value ^ (value >>> 13), 0xc2b2ae35)
  return (value ^ (value >>> 16)) >>> 0
}

/** The keys of one server in the indexes of its definition. Only hosted servers have a ready marker. */
export class ServerRef {
  readonly indexes: IndexKeys
  readonly name: string
  readonly tuid: Tuple.Tuple
  #packed: Uint8Array | undefined
  #hash: number | undefined
  #readyKey: Uint8Array | undefined

  constructor(indexes: IndexKeys, name: string, tuid: Tuple.Tuple) {
    this.indexes = indexes
    this.name = name
    this.tuid = tuid
  }

  get packed(): Uint8Array {
    this.#packed ??= Bytes.intern(Tuple.pack(this.tuid))
    return this.#packed
  }

  /** The hash of the packed tuid, which determines the server's shard and its host. */
  get hash(): number {
    this.#hash ??= hash(this.packed)
    return this.#hash
  }

  get shard(): number {
    return this.hash % SHARD_COUNT
  }

  get readyKey(): Uint8Array {
    this.#readyKey ??= ReadyMarkers.of(this.indexes).pack([this.shard, this.tuid])
    return this.#readyKey
  }
}

/** Marks a hosted server as ready and notifies its host. `awaitedUntilMillis` is the end of a call's timeout, or 0. */
export const markReady = (tx: Attempt, ref: ServerRef, awaitedUntilMillis = 0): void => {
  const isMarked = tx.hasSet(ref.readyKey)
  if (!isMarked) tx.set(ref.readyKey, tx.attemptId)
  if (!isMarked || awaitedUntilMillis > 0) notifyReady(tx, ref, awaitedUntilMillis)
}

/**
 * Clears a server's ready marker. The transaction must have read to the end of the queue. Returns
 * `false`, and leaves the marker, if this transaction marked the server ready.
 */
export const clearReady = (tx: Attempt, { readyKey }: ServerRef): boolean => {
  if (tx.hasSet(readyKey)) return false
  tx.addReadConflict(singleKeyRange(readyKey))
  tx.clear(readyKey)
  return true
}

/** Decodes the tuid that follows `prefix` in a key. */
export const decodeIndexTuid = (key: Uint8Array, prefix: Uint8Array): Tuple.Tuple | undefined => {
  const [tuid] = unpackOrEmpty(key, prefix)
  return Array.isArray(tuid) && tuid.length > 0 ? tuid : undefined
}
