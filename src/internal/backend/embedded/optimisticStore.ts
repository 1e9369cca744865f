/**
 * Gives `MemoryBackend` and `SqliteBackend` their transactions. Their _base store_, a map or a file, has only the
 * current value of each key. This module adds snapshots, the detection of conflicts, and watches, all in the process.
 *
 * A commit goes through three stages:
 *
 * - It is _pending_ (or pre-committed) once it has passed the conflict check. Later transactions already read its
 *   writes, so that a series of commits can share one disk sync.
 * - It is _applied_ once the backend has written it to the base store.
 * - It is acknowledged to its caller once it is durable.
 *
 * Reading pending writes must not expose data that is then lost: if B reads the pending write of A, and A cannot be
 * written, B fails too, even if it is read-only.
 *
 * Owner: one instance per store, used by all fibers of the process. Every method is synchronous, so no locks are
 * needed.
 *
 * 1. A commit is checked for conflicts immediately. It is rejected if a commit after its snapshot wrote to one of its
 *    read conflict ranges. Otherwise it is pending.
 * 2. A transaction reads from its snapshot, regardless of later commits (see `snapshots.ts`).
 * 3. A pending commit is acknowledged when it is durable, or it fails. A read-only transaction is acknowledged when the
 *    data that it read is durable. If pending commits are dropped, every transaction that could have read them becomes
 *    stale, and its next operation fails with `TransactionTooOld`.
 * 4. Other processes can write to the same file (_external_ commits). A transaction still sees only one state of it,
 *    and never a state from before its first read. As soon as an external commit is found, the pending commits are
 *    _rebased_: ordered after it and validated again (see `rebase.ts`). An open transaction has then _missed_ the
 *    changed keys: their values at its snapshot are lost.
 * 5. A large range is cleared as a whole, without reading or retaining its rows. Older snapshots therefore cannot be
 *    served: a read in that range fails with `TransactionTooOld` if its transaction began before the clear was durable.
 * 6. Old values and commits are retained only while an active transaction may need them.
 * 7. A transaction in a tenant whose key prefix (its directory) does not exist cannot commit, even if it is read-only
 *    (`directories.ts`).
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type { CommitRequest, DriverTransaction, KeyValue } from "../../../Backend.ts"
import { type BackendError, isBackendError } from "../../../BackendError.ts"
import { equalsBytes } from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { trackStackDepth } from "../../base/runtime/stackDepth.ts"
import { firstKeyOf } from "../shared/directory.ts"
import { backendError, closedError } from "../shared/errors.ts"
import { StoreTimeline } from "../shared/timeline.ts"
import { sameValue } from "../shared/values.ts"
import { ActiveTransaction } from "./activeTransaction.ts"
import { ALL_KEYS, type ChangeSet, toChangeSet } from "./changeSet.ts"
import { ConflictLog, toStringRange } from "./conflictLog.ts"
import { Directories, REMOVALS } from "./directories.ts"
import type { PendingCommit } from "./pendingCommit.ts"
import { Rebase } from "./rebase.ts"
import {
  mergeWrites,
  NO_WRITES,
  type ResolvedMutations,
  type ResolvedWrites,
  resolveMutations,
  toVersionstamp
} from "./resolvedWrites.ts"
import { BaseStoreBusy, type ExternalChanges, retryBusy, type SharedStore } from "./sharedStore.ts"
import { invalidatedError, Snapshots } from "./snapshots.ts"
import { containsKey, keyRange, type OptionalValue, type StringRange } from "./stringRanges.ts"
import { type CurrentReader, VersionStore } from "./versionStore.ts"
import { fireWatch, WatchRegistry } from "./watches.ts"

/** One backend layer's access to a store. */
export interface StoreSession {
  readonly begin: Effect.Effect<DriverTransaction, BackendError>
  readonly close: () => void
}

const conflictError = (writer: "transaction" | "process"): BackendError =>
  backendError("Conflict", `another ${writer} changed a key that this transaction read. Retry the transaction`)

const restoredError = (): BackendError =>
  backendError("Conflict", "the database was restored during the transaction. Retry the transaction")

const NO_KEY = new Uint8Array(0)

export class OptimisticStore {
  /** The version of the latest commit that has passed the conflict check. */
  version: number
  /** The commits that are not yet applied to the base store, oldest first. */
  pending: Array<PendingCommit> = []
  readonly snapshots: Snapshots
  readonly timeline = new StoreTimeline()
  /** The pending writes, and the old values that active transactions may read. */
  readonly #versionStore: VersionStore
  /** The commits that active transactions may conflict with. */
  readonly #conflictLog = new ConflictLog()
  readonly #watches: WatchRegistry
  readonly #directories: Directories
  readonly #shared: SharedStore | undefined
  readonly #onPreCommit: () => void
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
    this.#directories = new Directories(this.#versionStore.latest)
    this.#shared = options.shared
    this.#onPreCommit = options.onPreCommit
    this.snapshots = new Snapshots(this, this.#versionStore, options.shared !== undefined)
    this.#watches = new WatchRegistry(this.#versionStore.latest, (state) => options.shared?.onWatchingChange(state))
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
        this.#sessions--
        if (this.#sessions === 0) this.#watches.failAll(closedError())
      }
    }
  }

  /**
   * Returns a number that changes with each commit in a tenant, or `undefined` if changes could go unnoticed. The
   * commits of other processes are reported only while there are watches.
   */
  readonly directoryVersion = (prefix: Uint8Array): number | undefined =>
    this.#shared !== undefined && this.#watches.isEmpty ? undefined : this.#directories.versionOf(prefix)

  #begin(isOpen: () => boolean): Effect.Effect<DriverTransaction, BackendError> {
    return Clock.clockWith((clock) => {
      if (this.closed || !isOpen()) return Effect.fail(closedError())
      const transaction = new ActiveTransaction(clock, this.timeline.epoch)
      const runRead = <A>(read: () => A) =>
        retryBusy(() => {
          const isFirstRead = transaction.readVersion === undefined
          this.#catchUpWithExternal(transaction, isFirstRead ? "latest" : "any")
          return Effect.succeed(read())
        })
      return Effect.succeed<DriverTransaction>({
        readVersion: runRead(() => {
          transaction.isReadVersionPinned = true
          return BigInt(this.snapshots.versionOf(transaction))
        }),
        get: (key) =>
          runRead(() => {
            const text = Bytes.toLatin1(key)
            transaction.firstKey ??= text
            return this.snapshots.get(transaction, text)
          }),
        getRange: (begin, end, { limit, reverse }) =>
          runRead(() => {
            const range = { begin: Bytes.toLatin1(begin), end: Bytes.toLatin1(end) }
            transaction.firstKey ??= range.begin
            const rows = this.snapshots.range(transaction, range, limit, reverse ? "reverse" : "forward")
            return rows.map(([key, value]): KeyValue => ({ key: Bytes.intern(Bytes.fromLatin1(key), key), value }))
          }),
        commit: (request, onPreCommitted) => retryBusy(() => this.#commit(transaction, request, onPreCommitted)),
        close: () => {
          const hadSnapshot = this.snapshots.release(transaction)
          if (hadSnapshot) this.#discardUnneededHistory()
        }
      })
    })
  }

  /** Saves the old values that active transactions may read. Must be called before pending writes are applied. */
  retainOldVersions(): void {
    const oldest = this.snapshots.oldestVersion()
    if (oldest < this.version) this.#versionStore.retainOldVersions(oldest)
  }

  /** Records that the pending commits have been applied to the base store, and returns them. */
  markApplied(): ReadonlyArray<PendingCommit> {
    const commits = this.#takePending()
    this.snapshots.onApplied()
    this.#discardUnneededHistory()
    return commits
  }

  /** Fails the pending commits, because the backend could not write them. */
  failPending(failure: BackendError): void {
    const runCallbacks = this.#dropPending(failure, [])
    runCallbacks()
  }

  /** Expires all readers and fires all watches, because the contents of the base store were replaced. */
  onReplaced(): void {
    this.#directories.clear()
    this.snapshots.expireAll()
    this.#discardUnneededHistory()
    this.#watches.fireAll()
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
    this.snapshots.expireAll()
    this.#discardUnneededHistory()
    return () => {
      const droppedWrites = mergeWrites(commits.map((commit) => commit.writeSet))
      this.#watches.recheck([...external, toChangeSet(droppedWrites)])
      for (const commit of commits) commit.done(failure)
      this.snapshots.resumeReads()
    }
  }

  /**
   * Ensures that later commits get versions greater than `version`. The change becomes durable with the next commit.
   */
  advance(version: number): void {
    this.version = Math.max(this.version, version)
  }

  // --- external commits ---

  /**
   * Ensures that the transaction is active and that reads of the base store see no unhandled external commit.
   *
   * `"latest"` always looks for new external commits. `"any"` reuses the base store's open snapshot, if it has one.
   */
  #catchUpWithExternal(transaction: ActiveTransaction, baseSnapshot: "latest" | "any"): void {
    const shared = this.#shared
    if (shared !== undefined && !this.closed) {
      if (baseSnapshot === "latest") this.#checkExternal(shared)
      // The callbacks of an external commit can run other transactions, and a read that fails releases the snapshot.
      while (!shared.hasSnapshot()) this.#checkExternal(shared)
    }
    this.#assertActive(transaction)
  }

  #assertActive(transaction: ActiveTransaction): void {
    if (this.closed) throw closedError()
    if (transaction.epoch !== this.timeline.epoch) throw restoredError()
    this.snapshots.assertActive(transaction)
  }

  /** Checks for external commits on behalf of the watches. */
  pollExternal(): void {
    if (this.closed || this.#shared === undefined || this.#watches.isEmpty) return
    try {
      this.#checkExternal(this.#shared)
    } catch (cause) {
      // The changes are unknown, so re-read all watched keys. A lasting failure, such as a format version that a
      // migration has changed, can leave them readable and unchanged, so it fires all watches. A woken fiber gets the
      // error from its own read.
      if (isBackendError(cause) && !cause.isRetryable) this.#watches.fireAll()
      else this.recheckWatches()
    }
  }

  /** Re-reads all watched keys. */
  recheckWatches(): void {
    this.#watches.recheck([ALL_KEYS])
  }

  #checkExternal(shared: SharedStore): void {
    const external = shared.checkExternal()
    if (external === undefined) return
    const runCallbacks = this.rebase(external)
    runCallbacks()
  }

  /**
   * Orders external commits before the pending commits. Returns a function that fires the watches and fails the
   * rejected commits, which the caller runs when no write to the base store is in progress.
   */
  rebase({ changes, isRewind, version }: ExternalChanges): () => void {
    const { appliedVersion } = this.#versionStore
    const offset = Math.max(0, version - appliedVersion)
    this.version += offset
    this.#versionStore.resetTo(appliedVersion + offset)
    if (isRewind) return this.#dropPendingAfterRestore()
    const rebase = new Rebase(this.#versionStore, changes, offset)
    try {
      const removed = this.#directories.recordChanges(changes)
      if (removed.length > 0) return this.#dropPendingAfterRemoval(removed, changes)
      for (const commit of this.pending) rebase.replay(commit)
    } catch (cause) {
      this.#directories.clear()
      return this.#dropPending(cause instanceof BaseStoreBusy ? cause.error : cause as BackendError, [ALL_KEYS])
    }
    // Open transactions also miss the `revised` keys, whose pending values the rebase has changed or discarded.
    const missed = this.pending.length === 0 ? changes : [...changes, rebase.revised]
    this.pending = rebase.accepted
    this.snapshots.onRebased(rebase, appliedVersion, missed)
    for (const commit of this.pending) if (!commit.isReadOnly) this.#logConflicts(commit)
    return () => {
      this.#watches.recheck(missed)
      for (const commit of rebase.rejected) {
        commit.done(commit.isReadOnly ? invalidatedError() : conflictError("process"))
      }
      if (this.pending.length === 0) this.snapshots.resumeReads()
    }
  }

  /** Drops the pending commits, because they may write to a directory that another process has removed. */
  #dropPendingAfterRemoval(prefixes: ReadonlyArray<string>, changes: ReadonlyArray<ChangeSet>): () => void {
    const failPending = this.#dropPending(conflictError("process"), changes)
    return () => {
      failPending()
      this.#watches.fireWithin(prefixes)
    }
  }

  /** Rebases the pending commits so that the last one has at least `version`. Returns the same as `rebase`. */
  skipTo(version: number): () => void {
    const applied = this.#versionStore.appliedVersion + version - this.version
    return this.rebase({ changes: [], isRewind: false, version: applied })
  }

  /**
   * Drops the pending commits after a restore. The returned function first reports the restore (`timeline`), so that
   * the library has dropped its caches before any transaction is retried.
   */
  #dropPendingAfterRestore(): () => void {
    const failPending = this.#dropPending(restoredError(), [])
    return () => {
      this.timeline.advance()
      this.onReplaced()
      failPending()
    }
  }

  // --- commits ---

  #commit(
    transaction: ActiveTransaction,
    request: CommitRequest,
    onPreCommitted: () => void
  ): Effect.Effect<Uint8Array, BackendError> {
    const isReadOnly = request.mutations.length === 0
    const hasWatches = request.watches.length > 0
    const hasMissedChanges = transaction.missed.length > 0
    // A watch compares with the value of its key, so it counts as a read.
    const isFirstRead = hasWatches && transaction.readVersion === undefined
    if (isReadOnly && !hasWatches && !hasMissedChanges) this.#assertActive(transaction)
    else this.#catchUpWithExternal(transaction, isFirstRead ? "latest" : "any")
    // Any key of the transaction identifies its tenant (invariant 7).
    const key = transaction.firstKey ?? Bytes.toLatin1(firstKeyOf(request) ?? NO_KEY)
    if (isReadOnly) {
      this.#directories.require(key)
      return this.#commitReadOnly(transaction, request)
    }
    const reads = request.readConflicts.map(toStringRange)
    if (this.#conflictLog.conflicts(reads, transaction.readVersion ?? this.version)) throw conflictError("transaction")
    // `#catchUpWithExternal` may have found further external commits.
    if (transaction.missed.length > 0) {
      const readsToRepeat = reads.filter((range) => transaction.hasMissed(range))
      if (!this.snapshots.isUnchanged(readsToRepeat, transaction)) throw conflictError("process")
    }
    this.#directories.recordCommit(this.#directories.require(key))
    return this.#commitWrite(transaction, request, reads, onPreCommitted)
  }

  /** Completes a read-only transaction once the data that it read is durable. */
  #commitReadOnly(transaction: ActiveTransaction, request: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    if (transaction.hasReadPending && transaction.observed.some((range) => transaction.hasMissed(range))) {
      this.snapshots.advance(transaction)
    }
    const version = transaction.readVersion ?? this.version
    const watchedValues = this.#readWatchedValues(request, version)
    this.snapshots.release(transaction)
    const seesPending = version > this.#versionStore.appliedVersion
    if (seesPending && (transaction.hasReadPending || transaction.dependsOnAllKeys)) {
      return this.#addPendingAndWait(
        transaction,
        request,
        version,
        NO_WRITES,
        transaction.observed,
        watchedValues,
        () => {}
      )
    }
    this.#discardUnneededHistory()
    const durable = this.#shared?.awaitDurable(transaction.dependencies, version)
    this.#armWatches(transaction, request, watchedValues, NO_WRITES)
    return durable === undefined ? Effect.succeed(toVersionstamp(version)) : Effect.as(durable, toVersionstamp(version))
  }

  #commitWrite(
    transaction: ActiveTransaction,
    request: CommitRequest,
    reads: ReadonlyArray<StringRange>,
    onPreCommitted: () => void
  ): Effect.Effect<Uint8Array, BackendError> {
    const version = this.version + 1
    const writeSet = resolveMutations(request, version, this.#versionStore.latest, this.#versionStore.latestRows)
    const watchedValues = this.#readWatchedValues(request, transaction.readVersion ?? this.version)
    const outdatedWatches = this.#findOutdatedWatches(request, watchedValues)
    // Every removal of a tenant writes the key `REMOVALS`.
    const removed = writeSet.writes.has(REMOVALS)
      ? this.#directories.forget((key) => writeSet.writes.has(key))
      : undefined
    // Nothing below throws, so the pre-commit is atomic.
    this.version = version
    this.#versionStore.addPending(version, writeSet)
    this.snapshots.release(transaction)
    const commit = this.#addPendingAndWait(
      transaction,
      request,
      version,
      writeSet,
      reads,
      watchedValues,
      onPreCommitted
    )
    if (removed !== undefined) this.#watches.fireWithin(removed)
    for (const watch of outdatedWatches) fireWatch(watch)
    return commit
  }

  /**
   * Returns the watches on keys that the commit adds to, and that have changed since its snapshot. The value that the
   * commit writes includes that change, which the transaction has not seen.
   */
  #findOutdatedWatches({ mutations, watches }: CommitRequest, watchedValues: ReadonlyArray<OptionalValue>) {
    if (watches.length === 0) return watches
    return watches.filter(({ key }, index) => {
      const isAddedTo = mutations.some((mutation) => mutation.op === "add" && equalsBytes(mutation.key, key))
      return isAddedTo && !sameValue(watchedValues[index], this.#versionStore.latest(Bytes.toLatin1(key)))
    })
  }

  /** Only current readers can conflict with a commit, because later transactions see its writes. */
  #logConflicts({ request, version, writeSet }: PendingCommit): void {
    if (!this.snapshots.isEmpty) this.#conflictLog.add(version, request, writeSet.writes)
  }

  /** Passes a pending commit to the backend, and waits until it is durable or has failed. */
  #addPendingAndWait(
    transaction: ActiveTransaction,
    request: CommitRequest,
    version: number,
    writeSet: ResolvedMutations,
    reads: ReadonlyArray<StringRange>,
    watchedValues: ReadonlyArray<OptionalValue>,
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
        if (failure !== undefined) {
          for (const watch of request.watches) watch.onCancel?.()
        }
        exit = failure === undefined ? Effect.succeed(toVersionstamp(commit.version)) : Effect.fail(failure)
        resume?.(exit)
      }
    }
    if (!commit.isReadOnly) this.#logConflicts(commit)
    this.pending.push(commit)
    this.#onPreCommit()
    // The callbacks below run synchronously and may commit other transactions or rebase this commit. It was added to
    // the pending commits first, so that they stay in version order.
    this.#armWatches(transaction, request, watchedValues, writeSet)
    onPreCommitted()
    trackStackDepth(() => {
      for (const range of writeSet.clears) this.#watches.notifyClear(range, writeSet.writes)
      this.#watches.notifyWrites(writeSet.writes)
    })
    if (exit !== undefined) return exit
    return Effect.callback((resumeCaller) => {
      if (exit === undefined) resume = resumeCaller
      else resumeCaller(exit)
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
    watchedValues: ReadonlyArray<OptionalValue>,
    { clears, writes }: ResolvedWrites
  ): void {
    if (request.watches.length === 0) return
    const wasWatching = !this.#watches.isEmpty
    request.watches.forEach((watch, index) => {
      const key = Bytes.toLatin1(watch.key)
      const found = clears.some((range) => containsKey(range, key)) ? undefined : watchedValues[index]
      // If an external commit has changed the key since the snapshot, `watchedValues` already has the new value. An
      // armed watch would never see that change, so it fires now.
      if (transaction.hasMissed(keyRange(key))) fireWatch(watch)
      else this.#watches.arm(watch, writes.has(key) ? writes.get(key) : found)
    })
    // External commits are not reported while the store has no watches.
    if (!wasWatching) this.pollExternal()
  }

  // --- garbage collection ---

  #discardUnneededHistory(): void {
    const oldest = Math.min(this.snapshots.oldestVersion(), this.#versionStore.appliedVersion)
    if (oldest === this.version) {
      this.#conflictLog.clear()
      this.#versionStore.pruneAll()
    } else this.#versionStore.prune(oldest, this.#conflictLog.removeUpTo(oldest))
  }
}
