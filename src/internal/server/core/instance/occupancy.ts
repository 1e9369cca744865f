/**
 * Counts a server's messages in this process, to enforce `maxQueueLength`. The length of the stored queue is not
 * enough, because direct messages (inline calls, priority and info messages) bypass it, and could pile up in memory
 * without bound. With a limit of 10, 6 stored messages and 4 waiting inline calls, this process's next cast gets
 * `QueueFull`.
 *
 * It also knows the idempotency keys of the direct calls in progress. A caller who resends such a call to a full server
 * then waits for the original, instead of getting `QueueFull` for a call that takes effect.
 *
 * Owner: the instances of the server in one tenant layer. A server without a limit has no occupancy.
 *
 * 1. A call or cast is accepted only if the stored and the waiting messages together are fewer than the limit.
 * 2. An out-of-band message counts, but is rejected only if the out-of-band messages alone have reached the limit. It
 *    bypasses the queue so that it runs while the server is overloaded or locked.
 * 3. The known length of the stored queue can be out of date, so it never causes a rejection. It only sends a call to
 *    the enqueue transaction, which reads the length.
 */
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import { getOrCreate } from "../../../base/collections/getOrCreate.ts"
import { memoizeAcrossCopies } from "../../../base/platform/acrossCopies.ts"
import { withFinalizer } from "../../../base/runtime/withFinalizer.ts"
import type { Keyspace } from "../../../store/transaction/attempt/attempt.ts"
import type { ClientTarget, Recipient } from "../../storage/layout/target.ts"

const occupancies = memoizeAcrossCopies(
  "occupancies",
  (_services: Keyspace["services"]) => new Map<string, Occupancy>()
)

export class Occupancy {
  /** Number of direct messages that wait in this process, and the out-of-band messages among them. */
  waiting = 0
  outOfBand = 0
  /** The length of the stored queue when this process last saw it. */
  stored = 0
  #instances = 0
  readonly #limit: number
  /** The idempotency keys of the direct calls in progress, which the store may not know yet. */
  readonly #keys = new Map<string, { holders: number; readonly ended: Deferred.Deferred<void> }>()

  private constructor(limit: number) {
    this.#limit = limit
  }

  /** Returns the server's occupancy if it runs in the given tenant layer. */
  static find({ services }: Keyspace, { keys }: Recipient): Occupancy | undefined {
    return occupancies(services).get(keys.prefixString)
  }

  /** Returns the occupancy for a new instance, which must call `release` when it stops. */
  static acquire(server: ClientTarget): Occupancy | undefined {
    const { definition: { maxQueueLength }, keys, tenant } = server
    if (maxQueueLength === Infinity) return undefined
    const occupancy = Occupancy.find(tenant, server) ?? new Occupancy(maxQueueLength)
    occupancies(tenant.services).set(keys.prefixString, occupancy)
    occupancy.#instances++
    return occupancy
  }

  release({ keys, tenant }: ClientTarget): void {
    this.#instances--
    if (this.#instances === 0) occupancies(tenant.services).delete(keys.prefixString)
  }

  recordStored(length: number): void {
    this.stored = Math.max(0, length)
  }

  /**
   * Returns whether the server seems full, but a call must try to enqueue instead of being rejected here. The store may
   * know its idempotency `key`, or the stored queue may have shrunk.
   */
  needsStoreCheck(key: string | undefined): boolean {
    const mayBeFull = this.stored + this.waiting >= this.#limit
    if (!mayBeFull) return false
    return key !== undefined || this.waiting < this.#limit
  }

  /** Counts a direct message until the returned function is first called. */
  enter(kind: "inline" | "outOfBand", key: string | undefined): () => void {
    const releaseKey = key === undefined ? undefined : this.#holdKey(key)
    const add = (count: number) => {
      this.waiting += count
      if (kind === "outOfBand") this.outOfBand += count
    }
    let hasLeft = false
    add(1)
    return () => {
      if (hasLeft) return
      hasLeft = true
      add(-1)
      releaseKey?.()
    }
  }

  /** Runs a direct call, during which a resent call with the same key is not rejected. */
  whileInProgress<A, E>(key: string | undefined, call: Effect.Effect<A, E>): Effect.Effect<A, E> {
    if (key === undefined) return call
    return withFinalizer((setFinalizer) => {
      const releaseKey = this.#holdKey(key)
      setFinalizer(() => {
        releaseKey()
      })
      return call
    })
  }

  /** Returns an effect that waits for the direct calls with an idempotency key, or `undefined` if there are none. */
  awaitOriginal(key: string): Effect.Effect<void> | undefined {
    const entry = this.#keys.get(key)
    return entry && Deferred.await(entry.ended)
  }

  #holdKey(key: string): () => void {
    const entry = getOrCreate(this.#keys, key, () => ({ holders: 0, ended: Deferred.makeUnsafe<void>() }))
    entry.holders++
    return () => {
      entry.holders--
      if (entry.holders > 0) return
      this.#keys.delete(key)
      Deferred.doneUnsafe(entry.ended, Effect.void)
    }
  }
}
