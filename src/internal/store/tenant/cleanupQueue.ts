/**
 * Deletes keys that an operation left behind when it failed or was interrupted, such as the key which says that a
 * caller still waits for a reply. The operation does not have to wait for the store to do so.
 *
 * Owner: the tenant layer. One fiber runs while keys are queued. Closing the layer's scope waits for it for a limited
 * time, and a closed store ends it.
 *
 * 1. Deletion is best effort: keys are dropped if the queue is full or their transaction fails. Only keys that are
 *    harmless, and that a sweep deletes later, may be queued.
 * 2. Keys are deleted in batches, so an outage costs one transaction at a time, however many operations it fails.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { Coalescer } from "../../base/background/coalescer.ts"
import { logDebug } from "../../base/telemetry/logging.ts"
import { monotonicMillis } from "../../base/time/clock.ts"
import { Probe } from "../keys/processTables.ts"
import type { Keyspace } from "../transaction/attempt/attempt.ts"
import { runTransaction } from "../transaction/retries/retryLoop.ts"
import type { TransactionTarget } from "../transaction/retries/transactionState.ts"
import { awaitInterruptedWrite, awaitStoreDuringShutdown } from "../transaction/time/storeWaits.ts"

const MAX_QUEUED_KEYS = 100_000

/** A batch of the longest keys stays below the transaction size limit. */
const MAX_BATCH_KEYS = 200

export class CleanupQueue {
  readonly #target: TransactionTarget
  readonly #context: Context.Context<never>
  /** A key that never has a value. `awaitAfterGrace` deletes it only to see whether the store responds. */
  readonly #probeKey: Uint8Array
  readonly #keys: Coalescer<Uint8Array>
  /** The monotonic time at which the queue last became busy. */
  #busySinceMillis = 0

  constructor(keyspace: Keyspace, instance: Uint8Array, context: Context.Context<never>) {
    // A deletion is idempotent and needs no commit marker.
    this.#target = { ...keyspace, commitMarkers: undefined }
    this.#context = context
    this.#probeKey = Probe.in(keyspace.prefix, [instance]).prefix
    this.#keys = new Coalescer({
      component: "replies",
      name: "deleting the keys of ended operations",
      context,
      batchSize: MAX_BATCH_KEYS,
      run: (keys) =>
        Effect.catchCause(
          runTransaction(this.#target, (tx) => Effect.sync(() => keys.forEach((key) => tx.clear(key)))),
          (cause) => logDebug("failed to delete the keys of ended operations", cause)
        )
    })
  }

  close(): Effect.Effect<void> {
    return awaitStoreDuringShutdown(this.#target.backend, this.#keys.idle)
  }

  /** Queues the deletion of a key. Waits for it only briefly, and not at all if the store is already slow. */
  clear(key: Uint8Array, isStoreSlow: boolean): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.add(key)
      return isStoreSlow || this.#keys.isIdle
        ? Effect.void
        : awaitInterruptedWrite(this.#target.backend, this.#keys.idle, this.#busySinceMillis)
    })
  }

  /**
   * During a shutdown, waits for the `work` that remains when a grace period of `graceMillis` has elapsed. A concurrent
   * write shows whether the store responds, and so whether later scopes get grace periods of their own
   * (`storeWaits.ts`).
   */
  awaitAfterGrace(work: Effect.Effect<unknown>, graceMillis: number): Effect.Effect<void> {
    const probe = Effect.suspend(() => {
      if (this.#keys.isIdle) this.add(this.#probeKey)
      return this.#keys.idle
    })
    const both = Effect.all([work, probe], { concurrency: "unbounded" })
    return awaitStoreDuringShutdown(this.#target.backend, both, graceMillis)
  }

  /** Queues the deletion of a key, without waiting. */
  add(key: Uint8Array): void {
    if (this.#keys.isIdle) this.#busySinceMillis = monotonicMillis(Context.get(this.#context, Clock.Clock))
    if (this.#keys.waitingCount < MAX_QUEUED_KEYS) this.#keys.add(key)
  }
}
