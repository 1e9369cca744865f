/**
 * The indexes of a definition: which of its servers there are, which have something to do, and when to look at one again.
 *
 * ```
 * <library> "d" <name> "list" (<tuid>)           servers that have a state
 *                      "work" <bell> (<tuid>)    hosted servers that have something to do; the value is its writer's
 *                      "bell" <bell>             counters, rung with each entry: few, so that hosts can watch them all
 *                      "wake" <millis> (<tuid>)  when a hosted server has to be looked at, or the next idempotency
 *                                                record of a terminated started server expires
 *                      "record"                  what tools know of the definition, see manifest.ts
 * ```
 *
 * 1. Who gives a hosted server something to do writes its entry in the same transaction, blindly, with a value that
 *    nobody else writes, and rings (rule H2). Nobody reads anything for that, so pushes conflict with nobody.
 * 2. An entry is cleared only by a transaction that saw the end of the server's queue, with a read conflict up to it, that
 *    read the entry for conflict, and that has not itself given the server something to do.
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

/** Bells of a definition: a host reads all of them with one range, and a foreign ring leads it to a part of the entries. */
export const SHARD_COUNT = 16

/** The indexes of one definition. */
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
    return this.#watchKeys[shard] ??= Bytes.lasting(Tuple.pack([shard], this.watchKeys))
  }

  /** The entries that one bell rings for. */
  shardPrefix(shard: number): Uint8Array {
    return this.#shardPrefixes[shard] ??= Tuple.pack([shard], this.ready)
  }

  alarmKey(millis: number, tuid: Tuple.Tuple): Uint8Array {
    return Tuple.pack([Math.floor(millis), tuid], this.alarms)
  }
}

const indexKeysCache = new WeakMap<Uint8Array, Map<string, IndexKeys>>()

/** The indexes of a definition: its servers in a tenant layer, which may be very many, share them. */
export const getIndexKeys = (tenantPrefix: Uint8Array, name: string): IndexKeys => {
  let byName = indexKeysCache.get(tenantPrefix)
  if (byName === undefined) indexKeysCache.set(tenantPrefix, byName = new Map())
  let indexes = byName.get(name)
  if (indexes === undefined) byName.set(name, indexes = new IndexKeys(tenantPrefix, name))
  return indexes
}

/** The bell of a server: the FNV-1a hash of its packed tuid. */
export const shardOf = (packed: Uint8Array): number => hash(packed) % SHARD_COUNT

/** The FNV-1a hash of bytes, its bits mixed once more, as an unsigned integer of 32 bits. */
export const hash = (bytes: Uint8Array, seed = 0x811c9dc5): number => {
  let value = seed
  for (const byte of bytes) value = Math.imul(value ^ byte, 0x01000193)
  value = Math.imul(value ^ (value >>> 16), 0x85ebca6b)
  value = Math.imul(value ^ (value >>> 13), 0xc2b2ae35)
  return (value ^ (value >>> 16)) >>> 0
}

/** A server in the indexes of its definition; a hosted one uses more than its place in the list. */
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

  /** Used when a server is made and when it ends. */
  get listKey(): Uint8Array {
    return Tuple.pack([this.tuid], this.indexes.list)
  }
}

const MARKED_READY = Symbol("effect-dgen/server/given")

/** The servers that a transaction has given something to do, as the texts of their entries; less those that it takes back. */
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

/** Says that a hosted server has something to do (1). */
export const markReady = (tx: Attempt, ref: ServerRef): void => {
  const marked = getMarkedReady(tx)
  const keyString = Bytes.toText(ref.readyKey)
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
      tx.keyspace.backend.notifier.notify(Bytes.toText(watchKey))
    }
  })
}

/** Takes the entry of a server away whose queue's end this transaction has seen (2). Succeeds with whether it did. */
export const clearReady = (tx: Attempt, ref: ServerRef): Effect.Effect<boolean> => {
  if (getMarkedReady(tx).has(Bytes.toText(ref.readyKey))) return Effect.succeed(false)
  return Effect.map(tx.get(ref.readyKey), (value) => {
    if (value !== undefined) tx.clear(ref.readyKey)
    return true
  })
}

/** The tuid that a key of an index ends with, behind what stands before it. */
export const decodeIndexTuid = (key: Uint8Array, prefix: Uint8Array, position: number): Tuple.Tuple | undefined => {
  const elements = Result.getOrUndefined(Tuple.unpackResult(key, prefix.length))
  const tuid = elements?.[position]
  return Array.isArray(tuid) && tuid.length > 0 ? tuid as Tuple.Tuple : undefined
}
