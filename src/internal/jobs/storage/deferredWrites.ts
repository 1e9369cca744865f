/**
 * What a transaction does to running jobs and to those who wait, kept until the transaction's end: what carries a
 * versionstamp cannot be read again in the same transaction (rule R4), and a bell is rung once however much happened.
 *
 * Owner: one a try of a transaction, dropped with it.
 *
 * 1. A running job has exactly one activity entry, and `seq` names it; nobody else has one.
 * 2. A job that was only read is left as it is: looking at it is no sign of life of its holder.
 * 3. `stored` is what the store held before this transaction, whatever the transaction does.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Counters from "../../encoding/counters.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { signalKey } from "../../transaction/watch.ts"
import { type JobKeys, STAMP_BYTES } from "../definition/layout.ts"

interface LeaseUpdate {
  readonly keys: JobKeys
  readonly id: Tuple.Element
  readonly key: Uint8Array
  readonly storedStamp: Uint8Array | undefined
  isRunning: boolean
  isDirty: boolean
}

/** Versionstamps have ten bytes; the last two of an entry are the place within the commit. */
const USER_VERSION_POSITION = 10

export class DeferredWrites {
  readonly #tx: Attempt
  #leases = new Map<string, LeaseUpdate>()
  #watchKeys = new Set<Uint8Array>()

  constructor(tx: Attempt) {
    this.#tx = tx
    tx.beforeCommit.push(() => this.#flush())
    tx.addSavepointParticipant(() => {
      // most try no more than once, and touch nothing before
      const leases = this.#leases.size === 0 ? undefined : new Map(this.#leases)
      const watchKeys = this.#watchKeys.size === 0 ? undefined : new Set(this.#watchKeys)
      return () => {
        this.#leases = new Map(leases)
        this.#watchKeys = new Set(watchKeys)
      }
    })
  }

  /** Reads which activity entry a running job has, before anything is done to the job. */
  loadLease(keys: JobKeys, id: Tuple.Element): Effect.Effect<void> {
    const key = keys.lease(id)
    const mapKey = Bytes.toText(key)
    if (this.#leases.has(mapKey)) return Effect.void
    return Effect.mapEager(this.#tx.get(key), (storedStamp) => {
      // another fiber may have read and marked it meanwhile
      if (!this.#leases.has(mapKey)) this.#leases.set(mapKey, { keys, id, key, storedStamp, isRunning: true, isDirty: false })
    })
  }

  /** The activity entry that a prepared job had before this transaction. */
  storedStamp(keys: JobKeys, id: Tuple.Element): Uint8Array | undefined {
    return this.#leases.get(Bytes.toText(keys.lease(id)))?.storedStamp
  }

  /** A job begins to run, shows a sign of life, or ends to run. One that runs already was prepared. */
  updateLease(keys: JobKeys, id: Tuple.Element, isRunning: boolean): void {
    const key = keys.lease(id)
    const mapKey = Bytes.toText(key)
    const lease = this.#leases.get(mapKey)
    this.#leases.set(mapKey, { keys, id, key, storedStamp: lease?.storedStamp, isRunning, isDirty: true })
  }

  notify(watchKey: Uint8Array): void {
    this.#watchKeys.add(watchKey)
  }

  #flush(): void {
    const tx = this.#tx
    // in an order of their own: a transaction that reads many jobs at once meets them in another one each time
    for (const mapKey of this.#leases.size === 0 ? [] : [...this.#leases.keys()].sort()) {
      const lease = this.#leases.get(mapKey)!
      if (!lease.isDirty) continue
      if (lease.storedStamp !== undefined) tx.clear(lease.keys.heartbeat(lease.storedStamp))
      if (!lease.isRunning) {
        if (lease.storedStamp !== undefined) tx.clear(lease.key)
        continue
      }
      const stamp = new Uint8Array(STAMP_BYTES).fill(0xff, 0, USER_VERSION_POSITION)
      Bytes.writeUint16(stamp, USER_VERSION_POSITION, tx.nextUserVersion())
      const heartbeatKey = lease.keys.heartbeat(stamp)
      tx.setVersionstampedKey(heartbeatKey, lease.keys.heartbeats.length, lease.keys.packId(lease.id))
      tx.setVersionstampedValue(lease.key, stamp, 0)
    }
    for (const watchKey of this.#watchKeys) {
      tx.add(watchKey, Counters.PLUS_ONE)
      signalKey(tx.keyspace, tx, watchKey)
    }
  }
}

const DEFERRED_WRITES = Symbol("effect-dgen/jobs/touched")

/** The one of a transaction. */
export const deferredWrites = (tx: Attempt): DeferredWrites => {
  let writes = tx.getLocal<DeferredWrites>(DEFERRED_WRITES)
  if (writes === undefined) {
    writes = new DeferredWrites(tx)
    tx.setLocal(DEFERRED_WRITES, writes)
  }
  return writes
}
