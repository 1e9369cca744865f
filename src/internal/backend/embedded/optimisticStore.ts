/**
 * In-process optimistic transactions on top of a base store that has only the current value of each key.
 * `MemoryBackend` and `SqliteBackend` share this module.
 *
 * Owner: one instance per store, used by all fibers of the process. Every method is synchronous, so no locks are
 * needed. The base store contains the applied commits. `#versionStore` contains the pending writes and the old values that
 * active transactions may read. `#conflictLog` contains the commits that active transactions may conflict with.
 *
 * 1. A commit is checked for conflicts immediately. It is rejected if a commit after its snapshot wrote to one of its
 *    read conflict ranges. Otherwise it is pre-committed: later transactions see its writes, although they are not
 *    durable yet.
 * 2. A transaction reads from its snapshot, regardless of later commits.
 * 3. A pre-committed transaction is acknowledged when it is durable, or it fails. A read-only transaction is
 *    acknowledged when the data that it read is durable. If pending commits are dropped, every transaction that could
 *    have read them becomes stale, and its next operation fails with `TransactionTooOld`.
 * 4. Even when other processes write to the base store, a transaction sees only one state of it, and never a state from
 *    before its first read. An external commit overwrites old values, so an active transaction can no longer read the
 *    changed keys at its snapshot. If it needs one, its snapshot advances to the latest version, provided that its
 *    earlier reads have the same results there. Pending commits are rebased (see `rebase.ts`).
 * 5. A large range is cleared as a whole, without reading or retaining its rows. Older snapshots therefore cannot be
 *    served: a read in that range fails with `TransactionTooOld` if its transaction began before the clear was durable.
 * 6. A transaction expires `TRANSACTION_LIMIT_MILLIS` after its first read. Old values and commits are retained only
 *    while an active transaction may need them.
 * 7. A rebase changes the versionstamps of pending commits. While other processes are committing, a read that would
 *    return such a versionstamp therefore waits until its commit is applied, instead of failing later.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import {
  type CommitRequest,
  type DriverTransaction,
  type KeyValue,
  TRANSACTION_LIMIT_MILLIS
} from "../../../Backend.ts"
import { BackendError, Closed, Conflict, type Reason } from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { LinkedList } from "../../runtime/linkedList.ts"
import { trackStackDepth } from "../../runtime/stackDepth.ts"
import { ActiveTransaction } from "./activeTransaction.ts"
import { ALL_KEYS, type ChangeSet, toChangeSet } from "./changeSet.ts"
import { ConflictLog, toStringRange } from "./conflictLog.ts"
import {
  containsKey,
  keyRange,
  type KvRow,
  mergeWrites,
  NO_WRITES,
  type ObservedRange,
  type OptionalValue,
  type PendingCommit,
  type ResolvedMutations,
  type ResolvedWrites,
  resolveMutations,
  scannedRange,
  type StringRange,
  toVersionstamp,
  validateReads
} from "./pendingCommit.ts"
import { Rebase } from "./rebase.ts"
import { BaseStoreBusy, type ExternalChanges, retryBusy, type SharedStore } from "./sharedStore.ts"
import { type CurrentReader, tooOldError, VersionStore } from "./versionStore.ts"
import { fireWatch, WatchRegistry } from "./watches.ts"

/** Time after an external commit for which more are expected (invariant 7). */
const CONTENTION_MILLIS = 1_000

/** One backend layer's access to a store. */
export interface StoreSession {
  readonly begin: Effect.Effect<DriverTransaction, BackendError>
  readonly close: () => void
}

const error = (reason: Reason) => new BackendError({ reason })

/** Returns the error for operations on a closed store. */
export const closedError = (): BackendError =>
  error(new Closed({ message: "the store is closed because its scope has ended" }))

const conflictError = (writer: "transaction" | "process"): BackendError =>
  error(new Conflict({ message: `another ${writer} changed a key that this transaction read. Retry the transaction` }))

const invalidatedError = (): BackendError => tooOldError("read a snapshot that another process has invalidated")

export class OptimisticStore {
  /** The version of the latest pre-committed transaction. */
  version: number
  /** The commits that are not yet applied to the base store, oldest first. */
  pending: Array<PendingCommit> = []
  readonly #versionStore: VersionStore
  readonly #conflictLog = new ConflictLog()
  /** The transactions that have a snapshot, oldest first. */
  readonly #readers = new LinkedList<ActiveTransaction>()
  readonly #watches: WatchRegistry
  readonly #shared: SharedStore | undefined
  readonly #onPreCommit: () => void
  /** The reads that wait until the pending commits are applied or dropped (invariant 7). */
  #waitingReads: Array<() => void> = []
  #lastExternalMillis = -Infinity
  #sessions = 0
  closed = false

  constructor(options: {
    /** Reads the base store. A read is synchronous and may throw `BackendError` or `BaseStoreBusy`. */
    readonly base: CurrentReader
    readonly version: number
    /** Present if other processes write to the base store. */
    readonly shared?: SharedStore
    /** Called for each new pending commit. The backend must call its `done` when it is durable or has failed. */
    readonly onPreCommit: () => void
  }) {
    this.version = options.version
    this.#versionStore = new VersionStore(options.base, options.version)
    this.#shared = options.shared
    this.#onPreCommit = options.onPreCommit
    this.#watches = new WatchRegistry(
      (key) => this.#versionStore.get(key, this.version),
      (hasWatches) => options.shared?.onWatchingChange(hasWatches)
    )
  }

  /** Whether another process has committed recently. */
  get isContended(): boolean {
    return performance.now() - this.#lastExternalMillis < CONTENTION_MILLIS
  }

  /** Number of old values and commits retained for active transactions. */
  get retainedCount(): number {
    return this.#versionStore.retainedCount + this.#conflictLog.size
  }

  /**
   * Opens a session for one backend layer. A closed session cannot begin transactions. Closing the last session fails
   * all watches.
   */
  open(): StoreSession {
    let open = true
    this.#sessions++
    return {
      begin: this.#begin(() => open),
      close: () => {
        if (!open) return
        open = false
        if (--this.#sessions === 0) this.#watches.failAll(closedError())
      }
    }
  }

  #begin(isOpen: () => boolean): Effect.Effect<DriverTransaction, BackendError> {
    return Clock.clockWith((clock) => {
      if (this.closed || !isOpen()) return Effect.fail(closedError())
      const transaction = new ActiveTransaction(clock)
      const runRead = (read: (version: number) => ObservedRange) => this.#read(transaction, read).rows
      return Effect.succeed<DriverTransaction>({
        readVersion: retryBusy(() => {
          transaction.hasReadVersion = true
          return Effect.succeed(BigInt(this.#snapshot(transaction)))
        }),
        get: (key) =>
          retryBusy(() => {
            const begin = Bytes.toLatin1(key)
            if (this.#shared === undefined) {
              return Effect.succeed(this.#versionStore.get(begin, this.#snapshot(transaction)))
            }
            const rows = runRead((version) => {
              const value = this.#versionStore.get(begin, version)
              return { begin, end: `${begin}\0`, rows: value === undefined ? [] : [[begin, value]] }
            })
            return Effect.succeed(rows[0]?.[1])
          }),
        getRange: (begin, end, { limit, reverse }) =>
          retryBusy(() => {
            const range = { begin: Bytes.toLatin1(begin), end: Bytes.toLatin1(end) }
            const rows = runRead((version) => {
              const found = this.#versionStore.range(range.begin, range.end, limit, reverse, version)
              const scanned = scannedRange(range, found, limit, reverse)
              return { begin: scanned.begin, end: scanned.end, rows: found }
            })
            return Effect.succeed(
              rows.map(([key, value]): KeyValue => ({ key: Bytes.intern(Bytes.fromLatin1(key), key), value }))
            )
          }),
        commit: (request, onPreCommitted) => retryBusy(() => this.#commit(transaction, request, onPreCommitted)),
        close: () => {
          if (this.#readers.remove(transaction.readerNode)) this.#trim()
        }
      })
    })
  }

  /**
   * Saves the old values that active transactions may read (invariant 2). Must be called before pending writes are
   * applied.
   */
  retainOldVersions(): void {
    const oldest = this.#oldestReadVersion()
    if (oldest < this.version) this.#versionStore.retainOldVersions(oldest)
  }

  /** Records that the pending commits have been applied to the base store, and returns them. */
  markApplied(): ReadonlyArray<PendingCommit> {
    const commits = this.#takePending()
    if (this.#shared !== undefined) {
      for (const transaction of this.#readers.values) transaction.hasReadProvisionalStamp = false
    }
    this.#trim()
    return commits
  }

  /** Fails the pending commits, because the backend could not write them (invariant 3). */
  failPending(failure: BackendError): void {
    this.#dropPending(failure, [])()
  }

  /** Resumes the reads that waited for pending commits. Must be called after `markApplied` (invariant 7). */
  resumeReads(): void {
    if (this.#waitingReads.length > 0) { for (const resume of this.#waitingReads.splice(0)) resume() }
  }

  #takePending(): ReadonlyArray<PendingCommit> {
    const commits = this.pending
    this.pending = []
    this.#versionStore.resetTo(this.version)
    return commits
  }

  /** Drops the pending commits and expires all readers. Returns a function that runs the callbacks. */
  #dropPending(failure: BackendError, external: ReadonlyArray<ChangeSet>): () => void {
    const commits = this.#takePending()
    for (const transaction of this.#readers.values) this.#expire(transaction)
    this.#trim()
    return () => {
      this.#watches.recheck([...external, toChangeSet(mergeWrites(commits.map((commit) => commit.writeSet)))])
      for (const commit of commits) commit.done(failure)
      this.resumeReads()
    }
  }

  /**
   * Ensures that later commits get versions greater than `version`. The change becomes durable with the next commit.
   */
  advance(version: number): void {
    this.version = Math.max(this.version, version)
  }

  // --- reads ---

  /** Returns the version of the transaction's snapshot, which the first call takes (invariant 4). */
  #snapshot(transaction: ActiveTransaction): number {
    this.#prepare(transaction, transaction.readVersion === undefined)
    if (transaction.readVersion !== undefined) return transaction.readVersion
    transaction.startedMillis = transaction.clock.currentTimeMillisUnsafe()
    transaction.readerNode = this.#readers.append(transaction)
    return transaction.readVersion = this.version
  }

  /** Ensures that the transaction is active and that reads of the base store see no unhandled external commit. */
  #prepare(transaction: ActiveTransaction, needsLatest: boolean): void {
    const shared = this.#shared
    if (shared !== undefined && !this.closed) {
      // The callbacks of an external commit can run other transactions, and a read that fails releases the snapshot.
      if (needsLatest) this.#checkExternal(shared)
      while (!shared.hasSnapshot()) this.#checkExternal(shared)
    }
    this.#assertActive(transaction)
  }

  #read(transaction: ActiveTransaction, read: (version: number) => ObservedRange): ObservedRange {
    const version = this.#snapshot(transaction)
    if (this.#shared === undefined) return read(version)
    const { pendingReads, provisionalStampReads } = this.#versionStore
    const result = read(version)
    if (transaction.hasMissed(result)) {
      this.#advanceSnapshot(transaction)
      return this.#read(transaction, read)
    }
    if (this.#versionStore.provisionalStampReads !== provisionalStampReads) {
      if (this.isContended) throw new BaseStoreBusy(invalidatedError(), this.#awaitApplied()) // invariant 7
      transaction.hasReadProvisionalStamp = true
    }
    transaction.hasReadPending ||= this.#versionStore.pendingReads !== pendingReads
    transaction.observed.push(result)
    return result
  }

  #awaitApplied(): Effect.Effect<void> {
    return Effect.callback((resume) => {
      if (this.pending.length === 0) resume(Effect.void)
      else this.#waitingReads.push(() => resume(Effect.void))
    })
  }

  /** Moves the snapshot to the latest version, or throws if an earlier read has another result there (invariant 4). */
  #advanceSnapshot(transaction: ActiveTransaction): void {
    if (transaction.hasReadVersion || !this.#isUnchanged(transaction.observed, transaction)) {
      this.#expire(transaction)
      throw invalidatedError()
    }
    this.#readers.remove(transaction.readerNode)
    transaction.readerNode = this.#readers.append(transaction)
    transaction.readVersion = this.version
    transaction.missed = []
  }

  /** Returns whether `reads` have the same results at the latest version as they had in the transaction. */
  #isUnchanged(reads: ReadonlyArray<StringRange>, transaction: ActiveTransaction): boolean {
    const { pendingReads } = this.#versionStore
    const isUnchanged = validateReads(reads, transaction, this.#latestRows)
    transaction.hasReadPending ||= this.#versionStore.pendingReads !== pendingReads
    return isUnchanged
  }

  readonly #latestRows = (begin: string, end: string, limit: number): ReadonlyArray<KvRow> =>
    this.#versionStore.range(begin, end, limit, false, this.version)

  #assertActive(transaction: ActiveTransaction): void {
    if (this.closed) throw closedError()
    if (transaction.isExpired) throw tooOldError(`took longer than ${TRANSACTION_LIMIT_MILLIS} ms`)
    if (transaction.stale) throw tooOldError("read a snapshot that is no longer valid")
  }

  // --- external commits ---

  /** Checks for external commits on behalf of the watches. */
  pollExternal(): void {
    if (this.closed || this.#shared === undefined || this.#watches.isEmpty) return
    try {
      this.#checkExternal(this.#shared)
    } catch {
      // The changes are unknown, so re-read all watched keys. If a key cannot be read, its watch fires, and the woken
      // fiber gets the error from its own read.
      this.recheckWatches()
    }
  }

  /** Re-reads all watched keys. */
  recheckWatches(): void {
    this.#watches.recheck([ALL_KEYS])
  }

  #checkExternal(shared: SharedStore): void {
    const external = shared.checkExternal()
    if (external !== undefined) this.rebase(external)()
  }

  /**
   * Orders external commits before the pending commits (invariant 4). Returns a function that fires the watches and
   * fails the rejected commits, which the caller runs when no write to the base store is in progress.
   */
  rebase({ changes, version }: ExternalChanges): () => void {
    this.#lastExternalMillis = performance.now()
    const { appliedVersion } = this.#versionStore
    const offset = Math.max(0, version - appliedVersion)
    this.version += offset
    this.#versionStore.resetTo(appliedVersion + offset)
    const rebase = new Rebase(this.#versionStore, changes, offset)
    try {
      for (const commit of this.pending) rebase.replay(commit)
    } catch (cause) {
      return this.#dropPending(cause instanceof BaseStoreBusy ? cause.error : cause as BackendError, [ALL_KEYS])
    }
    const missed = this.pending.length === 0 ? changes : [...changes, rebase.revised]
    this.pending = rebase.accepted
    for (const transaction of this.#readers.values) {
      transaction.addMissed(missed)
      if (transaction.readVersion! <= appliedVersion) continue
      if (rebase.hasDirtyRead(transaction)) this.#expire(transaction)
      // The snapshot includes pending commits but not the external commits that now precede them.
      transaction.readVersion! += offset
      transaction.hasReadPending = true
    }
    for (const commit of this.pending) if (!commit.isReadOnly) this.#logConflicts(commit)
    return () => {
      this.#watches.recheck(missed)
      for (const commit of rebase.rejected) {
        commit.done(commit.isReadOnly ? invalidatedError() : conflictError("process"))
      }
      if (this.pending.length === 0) this.resumeReads()
    }
  }

  #expire(transaction: ActiveTransaction): void {
    transaction.stale = true
    this.#readers.remove(transaction.readerNode)
  }

  // --- commits ---

  #commit(
    transaction: ActiveTransaction,
    request: CommitRequest,
    onPreCommitted: () => void
  ): Effect.Effect<Uint8Array, BackendError> {
    const isReadOnly = request.mutations.length === 0
    if (isReadOnly && request.watches.length === 0 && transaction.missed.length === 0) this.#assertActive(transaction)
    else this.#prepare(transaction, transaction.readVersion === undefined && request.watches.length > 0)
    if (isReadOnly) return this.#commitReadOnly(transaction, request)
    const reads = request.readConflicts.map(toStringRange)
    if (this.#conflictLog.conflicts(reads, transaction.readVersion ?? this.version)) throw conflictError("transaction")
    if (
      transaction.missed.length > 0 &&
      !this.#isUnchanged(reads.filter((range) => transaction.hasMissed(range)), transaction)
    ) throw conflictError("process")
    return this.#commitWrite(transaction, request, reads, onPreCommitted)
  }

  /** Completes a read-only transaction once the data that it read is durable (invariant 3). */
  #commitReadOnly(transaction: ActiveTransaction, request: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    if (transaction.hasReadPending && transaction.observed.some((range) => transaction.hasMissed(range))) {
      this.#advanceSnapshot(transaction)
    }
    const version = transaction.readVersion ?? this.version
    const expected = this.#readWatchedValues(request, version)
    this.#readers.remove(transaction.readerNode)
    const isPending = version > this.#versionStore.appliedVersion &&
      (transaction.hasReadPending || transaction.dependsOnAllKeys)
    if (isPending) {
      return this.#submit(transaction, request, version, NO_WRITES, transaction.observed, expected, () => {})
    }
    this.#trim()
    const durable = this.#shared?.awaitDurable(transaction.dependencies, version)
    this.#armWatches(transaction, request, expected, NO_WRITES)
    return durable === undefined ? Effect.succeed(toVersionstamp(version)) : Effect.as(durable, toVersionstamp(version))
  }

  #commitWrite(
    transaction: ActiveTransaction,
    request: CommitRequest,
    reads: ReadonlyArray<StringRange>,
    onPreCommitted: () => void
  ): Effect.Effect<Uint8Array, BackendError> {
    const version = this.version + 1
    const readLatest = (key: string) => this.#versionStore.get(key, this.version)
    const writeSet = resolveMutations(request, version, readLatest, this.#latestRows)
    const expected = this.#readWatchedValues(request, transaction.readVersion ?? this.version)
    // Nothing below throws, so the pre-commit is atomic.
    this.version = version
    this.#versionStore.addPending(version, writeSet)
    this.#readers.remove(transaction.readerNode)
    return this.#submit(transaction, request, version, writeSet, reads, expected, onPreCommitted)
  }

  /** Only current readers can conflict with a commit, because later transactions see its writes. */
  #logConflicts({ request, version, writeSet }: PendingCommit): void {
    if (this.#readers.first !== undefined) this.#conflictLog.add(version, request, writeSet.writes)
  }

  /** Passes a pending commit to the backend, and waits until it is durable or has failed. */
  #submit(
    transaction: ActiveTransaction,
    request: CommitRequest,
    version: number,
    writeSet: ResolvedMutations,
    reads: ReadonlyArray<StringRange>,
    expected: ReadonlyArray<OptionalValue>,
    onPreCommitted: () => void
  ): Effect.Effect<Uint8Array, BackendError> {
    let exit: Effect.Effect<Uint8Array, BackendError> | undefined
    let resume: ((effect: Effect.Effect<Uint8Array, BackendError>) => void) | undefined
    const commit: PendingCommit = {
      version,
      writeSet,
      request,
      reads,
      history: transaction,
      isReadOnly: writeSet === NO_WRITES,
      done: (failure) => {
        // A failed transaction's watches are cancelled.
        if (failure !== undefined) { for (const watch of request.watches) watch.onCancel?.() }
        exit = failure === undefined ? Effect.succeed(toVersionstamp(commit.version)) : Effect.fail(failure)
        resume?.(exit)
      }
    }
    if (!commit.isReadOnly) this.#logConflicts(commit)
    this.pending.push(commit)
    this.#onPreCommit()
    // The callbacks below run synchronously and may commit other transactions or rebase this commit. It was added to
    // the pending commits first, so that they stay in version order.
    this.#armWatches(transaction, request, expected, writeSet)
    onPreCommitted()
    trackStackDepth(() => {
      for (const range of writeSet.clears) this.#watches.notifyClear(range, writeSet.writes)
      this.#watches.notifyWrites(writeSet.writes)
    })
    return exit ?? Effect.callback((register) => {
      if (exit === undefined) resume = register
      else register(exit)
    })
  }

  // --- watches ---

  #readWatchedValues(request: CommitRequest, version: number): ReadonlyArray<OptionalValue> {
    return request.watches.map((watch) => this.#versionStore.get(Bytes.toLatin1(watch.key), version))
  }

  /** Arms the watches of a commit, each with the value that the transaction read or wrote. */
  #armWatches(
    transaction: ActiveTransaction,
    request: CommitRequest,
    expected: ReadonlyArray<OptionalValue>,
    { clears, writes }: ResolvedWrites
  ): void {
    if (request.watches.length === 0) return
    const wasWatching = !this.#watches.isEmpty
    request.watches.forEach((watch, index) => {
      const key = Bytes.toLatin1(watch.key)
      const found = clears.some((range) => containsKey(range, key)) ? undefined : expected[index]
      // The expected value of a missed key includes the external commit, and would hide its change.
      if (transaction.hasMissed(keyRange(key))) fireWatch(watch)
      else this.#watches.arm(watch, writes.has(key) ? writes.get(key) : found)
    })
    // External commits are not reported while the store has no watches.
    if (!wasWatching) this.pollExternal()
  }

  // --- garbage collection ---

  /** Returns the oldest snapshot version still in use, and expires overdue transactions (invariant 6). */
  #oldestReadVersion(): number {
    for (let transaction = this.#readers.first; transaction !== undefined; transaction = this.#readers.first) {
      if (!transaction.isExpired) return transaction.readVersion!
      this.#expire(transaction)
    }
    return this.version
  }

  #trim(): void {
    const oldest = Math.min(this.#oldestReadVersion(), this.#versionStore.appliedVersion)
    if (oldest === this.version) {
      this.#conflictLog.clear()
      this.#versionStore.pruneAll()
    } else this.#versionStore.prune(oldest, this.#conflictLog.removeUpTo(oldest))
  }
}
