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
import { isTime } from "../../tenant/limits.ts"
import { CurrentLocalHosts } from "../../tenant/localHosts.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { signalKey } from "../../transaction/watch.ts"

/** Bells of a definition: a host reads all of them with one range, and a foreign ring leads it to a part of the entries. */
export const BELLS = 16

/** The indexes of one definition. */
export class IndexKeys {
  readonly list: Uint8Array
  readonly work: Uint8Array
  readonly bells: Uint8Array
  readonly wakes: Uint8Array
  readonly #bells: Array<Uint8Array> = []
  readonly #entries: Array<Uint8Array> = []

  constructor(tenantPrefix: Uint8Array, name: string) {
    const prefix = Tuple.pack(["d", name], libraryPrefix(tenantPrefix))
    this.list = Tuple.pack(["list"], prefix)
    this.work = Tuple.pack(["work"], prefix)
    this.bells = Tuple.pack(["bell"], prefix)
    this.wakes = Tuple.pack(["wake"], prefix)
  }

  bell(bell: number): Uint8Array {
    return this.#bells[bell] ??= Bytes.lasting(Tuple.pack([bell], this.bells))
  }

  /** The entries that one bell rings for. */
  entries(bell: number): Uint8Array {
    return this.#entries[bell] ??= Tuple.pack([bell], this.work)
  }

  wake(millis: number, tuid: Tuple.Tuple): Uint8Array {
    return Tuple.pack([Math.floor(millis), tuid], this.wakes)
  }
}

const known = new WeakMap<Uint8Array, Map<string, IndexKeys>>()

/** The indexes of a definition: its servers in a tenant layer, which may be very many, share them. */
export const indexesOf = (tenantPrefix: Uint8Array, name: string): IndexKeys => {
  let ofTenant = known.get(tenantPrefix)
  if (ofTenant === undefined) known.set(tenantPrefix, ofTenant = new Map())
  let indexes = ofTenant.get(name)
  if (indexes === undefined) ofTenant.set(name, indexes = new IndexKeys(tenantPrefix, name))
  return indexes
}

/** The bell of a server: the FNV-1a hash of its packed tuid. */
export const bellOf = (packed: Uint8Array): number => hash(packed) % BELLS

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
  #entry: Uint8Array | undefined

  constructor(indexes: IndexKeys, name: string, tuid: Tuple.Tuple) {
    this.indexes = indexes
    this.name = name
    this.tuid = tuid
  }

  get packed(): Uint8Array {
    return this.#packed ??= Tuple.pack(this.tuid)
  }

  get bell(): number {
    return bellOf(this.packed)
  }

  get entry(): Uint8Array {
    return this.#entry ??= Tuple.pack([this.tuid], this.indexes.entries(this.bell))
  }

  /** Used when a server is made and when it ends. */
  get listed(): Uint8Array {
    return Tuple.pack([this.tuid], this.indexes.list)
  }
}

const GIVEN = Symbol("effect-dgen/server/given")

/** The servers that a transaction has given something to do, as the texts of their entries; less those that it takes back. */
const givenBy = (tx: Attempt): Set<string> => {
  const known = tx.getLocal<Set<string>>(GIVEN)
  if (known !== undefined) return known
  const given = new Set<string>()
  tx.setLocal(GIVEN, given)
  tx.addSavepointParticipant(() => {
    const before = [...given]
    return () => {
      given.clear()
      for (const text of before) given.add(text)
    }
  })
  return given
}

/** Says that a hosted server has something to do (1). */
export const giveWork = (tx: Attempt, ref: ServerRef): void => {
  const given = givenBy(tx)
  const text = Bytes.toText(ref.entry)
  tx.set(ref.entry, tx.attemptId)
  if (given.has(text)) return
  given.add(text)
  const bell = ref.indexes.bell(ref.bell)
  tx.add(bell, Counters.PLUS_ONE)
  const { services } = tx.keyspace
  const hostOf = () => Context.get(services, CurrentLocalHosts)?.get(ref.name)
  const ring = hostOf()?.beginNotification(ref.bell)
  if (ring !== undefined) {
    tx.onCommit.push(ring.onCommit)
    tx.onEnd.push(ring.onEnd)
  }
  tx.onPreCommitted.push(() => {
    ring?.onPreCommitted()
    if (hostOf()?.wake(ref.packed, tx.attemptId, ref.bell) !== true) {
      tx.keyspace.backend.notifier.notify(Bytes.toText(bell))
    }
  })
}

/** Takes the entry of a server away whose queue's end this transaction has seen (2). Succeeds with whether it did. */
export const takeWork = (tx: Attempt, ref: ServerRef): Effect.Effect<boolean> => {
  if (givenBy(tx).has(Bytes.toText(ref.entry))) return Effect.succeed(false)
  return Effect.map(tx.get(ref.entry), (value) => {
    if (value !== undefined) tx.clear(ref.entry)
    return true
  })
}

/** Notifies the hosts of a server that its wake-up has moved: they may be waiting for a later time. */
const notifyHosts = (tx: Attempt, ref: ServerRef): void => {
  const bell = ref.indexes.bell(ref.bell)
  tx.add(bell, Counters.PLUS_ONE)
  signalKey(tx.keyspace, tx, bell)
}

/** When the index wakes the server, as the server knows it. */
export const readWake = (bytes: Uint8Array | undefined): number | undefined => {
  if (bytes?.length !== 8) return undefined
  const millis = Bytes.viewAt(bytes, 0).getFloat64(0)
  return isTime(millis) ? millis : undefined
}

/** Moves the wake-up of a server from one time to another, or takes it away. */
export const moveWake = (
  tx: Attempt,
  keys: { readonly ref: ServerRef; readonly wake: Uint8Array; readonly isHosted: boolean },
  from: number | undefined,
  to: number | undefined
): void => {
  const { ref } = keys
  if (from !== undefined) tx.clear(ref.indexes.wake(from, ref.tuid))
  if (to === undefined) return tx.clear(keys.wake)
  tx.set(ref.indexes.wake(to, ref.tuid), tx.attemptId)
  if (keys.isHosted) notifyHosts(tx, ref)
  tx.set(keys.wake, wakeBytes(to))
}

const wakeBytes = (millis: number): Uint8Array => {
  const bytes = new Uint8Array(8)
  new DataView(bytes.buffer).setFloat64(0, millis)
  return bytes
}

/**
 * Turns the wake-up of a hosted server into an entry. The server knows of it as one that is overdue: who runs it next, by
 * whatever clock, looks at its timers and writes the next one down.
 */
export const wakeUp = (
  tx: Attempt,
  keys: { readonly ref: ServerRef; readonly wake: Uint8Array },
  row: Uint8Array
): void => {
  tx.clear(row)
  tx.set(keys.wake, wakeBytes(0))
  giveWork(tx, keys.ref)
}

/** The tuid that a key of an index ends with, behind what stands before it. */
export const tuidOfKey = (key: Uint8Array, prefix: Uint8Array, at: number): Tuple.Tuple | undefined => {
  const elements = Result.getOrUndefined(Tuple.unpackResult(key, prefix.length))
  const tuid = elements?.[at]
  return Array.isArray(tuid) && tuid.length > 0 ? tuid as Tuple.Tuple : undefined
}
