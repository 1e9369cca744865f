/**
 * The ready index of a definition, and the keys of its other indexes.
 *
 * ```
 * <library> "d" <name> "list" (<tuid>)            servers that have a state
 *                      "ready" <shard> (<tuid>)   ready markers; the value is the id of the writing transaction attempt
 *                      "watch" <shard>            watch key of a shard: a counter, incremented with each ready marker
 *                      "alarm" <millis> (<tuid>)  the alarm index, see alarmIndex.ts
 *                      "manifest"                 the manifest, see manifest.ts
 * ```
 *
 * 1. A transaction that gives a hosted server work also writes its ready marker, with a unique value, and increments
 *    the shard's watch key (rule H2). Both are blind writes, so enqueues never conflict.
 * 2. A transaction may clear a ready marker only if it has read to the end of the server's queue with a read conflict,
 *    has read the marker with a read conflict, and has not itself marked the server ready.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Counters from "../../encoding/counters.ts"
import { libraryPrefix } from "../../tenant/layout.ts"
import { CurrentLocalHosts } from "../../tenant/localHosts.ts"
import type { Attempt } from "../../transaction/attempt.ts"

/**
 * Number of notification shards per definition. With shards, a notification from another process makes a host scan only
 * part of the ready index. The number is small, so that a host can watch all shards and read their watch keys in one
 * range read.
 */
export const SHARD_COUNT = 16

/** The index keys of one definition. */
export class IndexKeys {
  readonly list: Uint8Array
  readonly ready: Uint8Array
  readonly watchKeys: Uint8Array
  readonly alarms: Uint8Array
  readonly #watchKeys: Array<Uint8Array> = []
  readonly #shardPrefixes: Array<Uint8Array> = []

  constructor(tenantPrefix: Uint8Array, name: string) {
    const prefix = Tuple.pack(["d", name], libraryPrefix(tenantPrefix))
    this.list = Tuple.pack(["list"], prefix)
    this.ready = Tuple.pack(["ready"], prefix)
    this.watchKeys = Tuple.pack(["watch"], prefix)
    this.alarms = Tuple.pack(["alarm"], prefix)
  }

  watchKey(shard: number): Uint8Array {
    return this.#watchKeys[shard] ??= Bytes.intern(Tuple.pack([shard], this.watchKeys))
  }

  /** Returns the key prefix of the ready markers in a shard. */
  shardPrefix(shard: number): Uint8Array {
    return this.#shardPrefixes[shard] ??= Tuple.pack([shard], this.ready)
  }

  alarmKey(millis: number, tuid: Tuple.Tuple): Uint8Array {
    return Tuple.pack([Math.floor(millis), tuid], this.alarms)
  }
}

const indexKeysCache = new WeakMap<Uint8Array, Map<string, IndexKeys>>()

/** Returns the index keys of a definition. They are cached, so that all its servers in a tenant layer share them. */
export const getIndexKeys = (tenantPrefix: Uint8Array, name: string): IndexKeys => {
  let byName = indexKeysCache.get(tenantPrefix)
  if (byName === undefined) indexKeysCache.set(tenantPrefix, byName = new Map())
  let indexes = byName.get(name)
  if (indexes === undefined) byName.set(name, indexes = new IndexKeys(tenantPrefix, name))
  return indexes
}

/** Returns the notification shard of a packed tuid. */
export const shardOf = (packed: Uint8Array): number => hash(packed) % SHARD_COUNT

/** Returns the FNV-1a hash of `bytes`, passed through a final bit mixer, as an unsigned 32-bit integer. */
export const hash = (bytes: Uint8Array, seed = 0x811c9dc5): number => {
  let value = seed
  for (const byte of bytes) value = Math.imul(value ^ byte, 0x01000193)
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
  #readyKey: Uint8Array | undefined

  constructor(indexes: IndexKeys, name: string, tuid: Tuple.Tuple) {
    this.indexes = indexes
    this.name = name
    this.tuid = tuid
  }

  get packed(): Uint8Array {
    return this.#packed ??= Tuple.pack(this.tuid)
  }

  get shard(): number {
    return shardOf(this.packed)
  }

  get readyKey(): Uint8Array {
    return this.#readyKey ??= Tuple.pack([this.tuid], this.indexes.shardPrefix(this.shard))
  }

  /** Not cached, because it is used only when the server is created or deleted. */
  get listKey(): Uint8Array {
    return Tuple.pack([this.tuid], this.indexes.list)
  }
}

const MARKED_READY = Symbol("effect-dgen/server/given")

/**
 * Returns the ready marker keys that this transaction has written, as strings. A rollback to a savepoint restores the
 * set.
 */
const getMarkedReady = (tx: Attempt): Set<string> => {
  const existing = tx.getLocal<Set<string>>(MARKED_READY)
  if (existing !== undefined) return existing
  const marked = new Set<string>()
  tx.setLocal(MARKED_READY, marked)
  tx.addSavepointParticipant(() => {
    const saved = [...marked]
    return () => {
      marked.clear()
      for (const keyString of saved) marked.add(keyString)
    }
  })
  return marked
}

/** Marks a hosted server as ready and notifies its hosts (invariant 1). */
export const markReady = (tx: Attempt, ref: ServerRef): void => {
  const marked = getMarkedReady(tx)
  const keyString = Bytes.toLatin1(ref.readyKey)
  tx.set(ref.readyKey, tx.attemptId)
  if (marked.has(keyString)) return
  marked.add(keyString)
  const watchKey = ref.indexes.watchKey(ref.shard)
  tx.add(watchKey, Counters.PLUS_ONE)
  const { services } = tx.keyspace
  const localHost = () => Context.get(services, CurrentLocalHosts)?.get(ref.name)
  const notification = localHost()?.beginNotification(ref.shard)
  if (notification !== undefined) {
    tx.onCommit.push(notification.onCommit)
    tx.onEnd.push(notification.onEnd)
  }
  tx.onPreCommitted.push(() => {
    notification?.onPreCommitted()
    if (localHost()?.wake(ref.packed, tx.attemptId, ref.shard) !== true) {
      tx.keyspace.backend.notifier.notify(Bytes.toLatin1(watchKey))
    }
  })
}

/**
 * Clears a server's ready marker. The transaction must have read to the end of the queue (invariant 2). Returns
 * `false`, and leaves the marker, if this transaction marked the server ready.
 */
export const clearReady = (tx: Attempt, ref: ServerRef): Effect.Effect<boolean> => {
  if (getMarkedReady(tx).has(Bytes.toLatin1(ref.readyKey))) return Effect.succeed(false)
  return Effect.map(tx.get(ref.readyKey), (value) => {
    if (value !== undefined) tx.clear(ref.readyKey)
    return true
  })
}

/** Decodes the tuid of an index key. `position` is the tuid's position among the tuple elements after `prefix`. */
export const decodeIndexTuid = (key: Uint8Array, prefix: Uint8Array, position: number): Tuple.Tuple | undefined => {
  const elements = Result.getOrUndefined(Tuple.unpackResult(key, prefix.length))
  const tuid = elements?.[position]
  return Array.isArray(tuid) && tuid.length > 0 ? tuid as Tuple.Tuple : undefined
}
