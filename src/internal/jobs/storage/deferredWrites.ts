/**
 * Buffers the notifications of a job type's _watch keys_, which are written only to wake those who wait for them, such
 * as idle workers. Each is then written once at the commit, however many jobs changed, and a job that the same
 * transaction queues and claims wakes nobody.
 *
 * Owner: one transaction attempt, which discards the buffer when it ends.
 */
import * as Bytes from "../../base/encoding/bytes.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { UndoLog } from "../../store/transaction/attempt/undoLog.ts"
import { sendSignal, signalKey } from "../../store/watches/watch.ts"

class DeferredWrites {
  /** The number of calls of `addPendingEntry`. A claim learns from it that it has itself queued a job. */
  addedEntries = 0
  readonly #tx: Attempt
  readonly #watchKeys = new Map<Uint8Array, "write" | "counted">()
  /** The queue entries and ready markers that this transaction has added and not removed, each with its type's watch key. */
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
   * Like `notify`, in a transaction that adds to one of `JobKeys.watchedCounters`. On a backend with `signals`, the
   * listeners watch those counters too, so the watch key need not be written.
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
      if (method === "write") sendSignal(tx, watchKey)
      else signalKey(tx.keyspace, tx, watchKey)
    }
  }
}

const DEFERRED_WRITES = Symbol.for("effect-dgen/jobs/touched")

/** Returns the transaction attempt's buffer, creating the buffer on first use. */
export const deferredWrites = (tx: Attempt): DeferredWrites =>
  tx.getOrCreateLocal(DEFERRED_WRITES, () => new DeferredWrites(tx))
