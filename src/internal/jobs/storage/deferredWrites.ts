/**
 * A transaction that changes jobs wakes those who wait for them, such as idle workers, by writing one of the job type's
 * _watch keys_. This file defers those writes until the commit. Each key is then written once, however many jobs
 * changed, and a job that the same transaction queues and claims wakes no worker in vain.
 *
 * Owner: one transaction attempt, which discards the buffer when it ends.
 */
import * as Bytes from "../../base/encoding/bytes.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { UndoLog } from "../../store/transaction/attempt/undoLog.ts"
import { sendSignal, signalKey } from "../../store/watches/watch.ts"

class DeferredWrites {
  /** Counts the calls of `addPendingEntry`. A claim compares it before and after, to learn whether it queued a job. */
  addedEntries = 0
  readonly #tx: Attempt
  /** The watch keys to notify. A `"counted"` one need not be written (see `notifyByCounter`). */
  readonly #watchKeys = new Map<Uint8Array, "write" | "counted">()
  /** The keys that this transaction has added, and not removed, to offer jobs to workers, with their watch keys. */
  readonly #pendingEntries = new Map<string, Uint8Array>()
  readonly #undoLog: UndoLog

  constructor(tx: Attempt) {
    this.#tx = tx
    this.#undoLog = new UndoLog(tx)
    tx.beforeCommit.push(() => this.#flush())
  }

  notify(watchKey: Uint8Array): void {
    if (!this.#watchKeys.has(watchKey)) this.#undoLog.set(this.#watchKeys, watchKey, "write")
  }

  /**
   * Like `notify`, in a transaction that also changes a counter of jobs (`JobKeys.watchedCounters`). If the backend has
   * the capability `signals`, the waiters watch those counters too, which saves the write of the watch key.
   */
  notifyByCounter(watchKey: Uint8Array): void {
    this.#undoLog.set(this.#watchKeys, watchKey, this.#tx.keyspace.backend.signals === undefined ? "write" : "counted")
  }

  /** Notifies `watchKey` of a new entry, unless this transaction removes the entry again, for example by a claim. */
  addPendingEntry(entry: Uint8Array, watchKey: Uint8Array): void {
    this.addedEntries++
    this.#undoLog.set(this.#pendingEntries, Bytes.toLatin1(entry), watchKey)
  }

  removeEntry(entry: Uint8Array): void {
    if (this.#pendingEntries.size > 0) this.#undoLog.set(this.#pendingEntries, Bytes.toLatin1(entry), undefined)
  }

  #flush(): void {
    for (const watchKey of this.#pendingEntries.values()) this.notify(watchKey)
    const tx = this.#tx
    for (const [watchKey, method] of this.#watchKeys) {
      // Both wake the waiters, but only `sendSignal` also writes the key.
      if (method === "write") sendSignal(tx, watchKey)
      else signalKey(tx.keyspace, tx, watchKey)
    }
  }
}

const DEFERRED_WRITES = Symbol.for("effect-dgen/jobs/touched")

/** Returns the transaction attempt's buffer, creating the buffer on first use. */
export const deferredWrites = (tx: Attempt): DeferredWrites =>
  tx.getOrCreateLocal(DEFERRED_WRITES, () => new DeferredWrites(tx))
