/**
 * Gives each open transaction of a memory or SQLite store a consistent snapshot. That is hard if several processes
 * share one SQLite file, because the file has only the current value of each key.
 *
 * For example, a transaction reads account A, another process moves money from A to B, and the transaction reads B. The
 * old value of B is gone and the new one does not fit A, so the read fails and the transaction is retried.
 *
 * Transactions also read this process's _pending_ commits, which are accepted but not yet written. If another process
 * writes to the file first, the pending commits must follow its commit, and so get later versions (a _rebase_).
 *
 * Owner: `optimisticStore.ts`, which reports when pending commits have been written (applied) or rebased.
 *
 * 1. A transaction reads from its snapshot, regardless of later commits. The snapshot is taken at its first read.
 * 2. An open transaction has _missed_ the keys that another process overwrites: it can no longer read them at its
 *    snapshot. If it needs one, its snapshot advances to the latest version, provided that its earlier reads have the
 *    same results there.
 * 3. A key or value can contain the version of its commit (a versionstamp), which a rebase would change. While other
 *    processes are committing, a read that would return such a provisional versionstamp therefore waits until its
 *    commit is applied, instead of failing later.
 * 4. A transaction expires `TRANSACTION_LIMIT_MILLIS` after its first read.
 */
import * as Effect from "effect/Effect"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { LinkedList } from "../../base/collections/linkedList.ts"
import type { Direction } from "../shared/sortedMap.ts"
import type { ActiveTransaction } from "./activeTransaction.ts"
import type { ChangeSet } from "./changeSet.ts"
import { type ObservedRange, validateReads } from "./pendingCommit.ts"
import type { Rebase } from "./rebase.ts"
import { BaseStoreBusy } from "./sharedStore.ts"
import { type KvRow, type OptionalValue, scannedRange, type StringRange } from "./stringRanges.ts"
import { tooOldError, type VersionStore } from "./versionStore.ts"

/** Time after a commit of another process for which more are expected. */
const CONTENTION_MILLIS = 1_000

export const invalidatedError = (): BackendError => tooOldError("read a snapshot that another process has invalidated")

/** The parts of the store that the snapshots use. */
export interface SnapshotSource {
  /** The version of the latest accepted commit, which may still be pending. */
  readonly version: number
  readonly pending: ReadonlyArray<unknown>
}

export class Snapshots {
  readonly #source: SnapshotSource
  readonly #versions: VersionStore
  /** Whether other processes write to the file. If so, read results are recorded, to be compared later. */
  readonly #isShared: boolean
  /** The transactions that have a snapshot, oldest first. */
  readonly #readers = new LinkedList<ActiveTransaction>()
  /** The reads that wait until the pending commits are applied or dropped. */
  readonly #waitingReads: Array<() => void> = []
  #lastExternalMillis = -Infinity

  constructor(source: SnapshotSource, versions: VersionStore, isShared: boolean) {
    this.#source = source
    this.#versions = versions
    this.#isShared = isShared
  }

  get isEmpty(): boolean {
    return this.#readers.first === undefined
  }

  /** Whether another process has committed recently. */
  get isContended(): boolean {
    return performance.now() - this.#lastExternalMillis < CONTENTION_MILLIS
  }

  /** Returns the version of the transaction's snapshot, which the first call takes. */
  versionOf(transaction: ActiveTransaction): number {
    if (transaction.readVersion !== undefined) return transaction.readVersion
    transaction.startedMillis = transaction.clock.currentTimeMillisUnsafe()
    transaction.readerNode = this.#readers.append(transaction)
    transaction.readVersion = this.#source.version
    return transaction.readVersion
  }

  /** Releases the transaction's snapshot. Returns whether it had one. */
  release(transaction: ActiveTransaction): boolean {
    return this.#readers.remove(transaction.readerNode)
  }

  assertActive(transaction: ActiveTransaction): void {
    if (transaction.isExpired) throw tooOldError(`took longer than ${TRANSACTION_LIMIT_MILLIS} ms`)
    if (transaction.isStale) throw tooOldError("read a snapshot that is no longer valid")
  }

  /** Returns the oldest snapshot version still in use, and expires overdue transactions. */
  oldestVersion(): number {
    for (let transaction = this.#readers.first; transaction !== undefined; transaction = this.#readers.first) {
      if (!transaction.isExpired) return transaction.readVersion!
      this.#expire(transaction)
    }
    return this.#source.version
  }

  // --- reads ---

  get(transaction: ActiveTransaction, key: string): OptionalValue {
    if (!this.#isShared) return this.#versions.get(key, this.versionOf(transaction))
    const rows = this.#read(transaction, (version) => {
      const value = this.#versions.get(key, version)
      return { begin: key, end: `${key}\0`, rows: value === undefined ? [] : [[key, value]] }
    })
    return rows[0]?.[1]
  }

  range(transaction: ActiveTransaction, range: StringRange, limit: number, direction: Direction): ReadonlyArray<KvRow> {
    const read = (version: number) => this.#versions.range(range.begin, range.end, limit, direction, version)
    if (!this.#isShared) return read(this.versionOf(transaction))
    return this.#read(transaction, (version) => {
      const rows = read(version)
      const { begin, end } = scannedRange(range, rows, limit, direction)
      return { begin, end, rows }
    })
  }

  /** Reads from a shared store, and records the result to compare it after another process has committed. */
  #read(transaction: ActiveTransaction, read: (version: number) => ObservedRange): ReadonlyArray<KvRow> {
    // These counters rise if the read meets a pending commit, or the versionstamp of one.
    const { pendingReads, provisionalStampReads } = this.#versions
    const result = read(this.versionOf(transaction))
    if (transaction.hasMissed(result)) {
      this.advance(transaction)
      return this.#read(transaction, read)
    }
    if (this.#versions.provisionalStampReads !== provisionalStampReads) {
      // A rebase on the commits of other processes would change this versionstamp, so the read waits.
      if (this.isContended) throw new BaseStoreBusy(invalidatedError(), this.#awaitApplied())
      transaction.hasReadProvisionalStamp = true
    }
    if (this.#versions.pendingReads !== pendingReads) transaction.hasReadPending = true
    transaction.observed.push(result)
    return result.rows
  }

  #awaitApplied(): Effect.Effect<void> {
    return Effect.callback((resume) => {
      if (this.#source.pending.length === 0) resume(Effect.void)
      else this.#waitingReads.push(() => resume(Effect.void))
    })
  }

  /** Resumes the reads that waited for pending commits. */
  resumeReads(): void {
    for (const resume of this.#waitingReads.splice(0)) resume()
  }

  /**
   * Moves the snapshot to the latest version. Throws if an earlier read has another result there, or if the transaction
   * has been told its version.
   */
  advance(transaction: ActiveTransaction): void {
    if (transaction.isReadVersionPinned || !this.isUnchanged(transaction.observed, transaction)) {
      this.#expire(transaction)
      throw invalidatedError()
    }
    this.release(transaction)
    transaction.readerNode = this.#readers.append(transaction)
    transaction.readVersion = this.#source.version
    transaction.missed = []
  }

  /** Returns whether `reads` have the same results at the latest version as they had in the transaction. */
  isUnchanged(reads: ReadonlyArray<StringRange>, transaction: ActiveTransaction): boolean {
    const { pendingReads } = this.#versions
    const isUnchanged = validateReads(reads, transaction, this.#versions.latestRows)
    if (this.#versions.pendingReads !== pendingReads) transaction.hasReadPending = true
    return isUnchanged
  }

  // --- changes of the pending commits ---

  /** Records that the pending commits were applied, which makes their versionstamps final. */
  onApplied(): void {
    if (!this.#isShared) return
    for (const transaction of this.#readers.values) transaction.hasReadProvisionalStamp = false
  }

  /** Records that the commits after `appliedVersion` were rebased, and that the keys in `missed` have changed. */
  onRebased(rebase: Rebase, appliedVersion: number, missed: ReadonlyArray<ChangeSet>): void {
    this.#lastExternalMillis = performance.now()
    for (const transaction of this.#readers.values) {
      transaction.addMissed(missed)
      if (transaction.readVersion! <= appliedVersion) continue
      if (rebase.hasDirtyRead(transaction)) this.#expire(transaction)
      // The snapshot includes pending commits but not the commits of other processes that now precede them.
      transaction.readVersion! += rebase.offset
      transaction.hasReadPending = true
    }
  }

  expireAll(): void {
    for (const transaction of this.#readers.values) this.#expire(transaction)
  }

  #expire(transaction: ActiveTransaction): void {
    transaction.isStale = true
    this.release(transaction)
  }
}
