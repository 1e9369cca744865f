/**
 * Lets the transactions of this process use one SQLite file, which other processes may write too (_external commits_).
 * Syncing the file for each commit would be slow, so commits go through three stages together:
 *
 * - `OptimisticStore` checks a commit for conflicts in memory, and gives it the next _version_. It is then _pending_.
 * - A _flush_ writes all pending commits to the file. Meanwhile another process may have overwritten a key that one of
 *   them has read, and its update must not be lost. So the flush first checks them again (a _rebase_).
 * - A _sync_ of SQLite's write-ahead log (WAL) makes them durable, and they are acknowledged.
 *
 * Other processes learn what has changed from the _change log_, a table of the recently written keys. They learn what
 * is durable from the _version file_, a small file beside the database.
 *
 * Owner: the process has one store per file, shared by all backend layers for that file and closed with the last of
 * them. Only this module uses the connection. No SQLite transaction stays open across event loop iterations.
 *
 * Invariants 1 to 4 are about writing, 5 to 7 about noticing external commits, and the rest about failures.
 *
 * 1. Pending commits are flushed at the end of the current macrotask, or slightly later if more are arriving (see
 *    `walSync.ts`). A flush writes them in one SQLite transaction, and they are acknowledged after the next WAL sync.
 *    Concurrent commits share a sync, and later commits are written while it runs.
 * 2. A flush acquires the write lock, rebases the pending commits on any external commits that it finds (see
 *    `backend/embedded/rebase.ts`), and then writes all that remain. No callback runs while it holds the lock.
 * 3. If another process holds the write lock, the flush waits without blocking (see `lockQueue.ts`).
 * 4. A failed flush writes nothing, and every transaction that read its writes must be retried. After a successful
 *    flush and sync, the version is written to the version file before the commits are acknowledged. This makes a later
 *    loss detectable and shows other processes that the version is durable (see `versionFile.ts`).
 * 5. `#version` is the newest version read from or written to the database. The transactions, pending commits and
 *    watches have been checked against all changes up to this version.
 * 6. `#cache` reflects the database at `#version`. It saves queries but not checks for external commits: every
 *    transaction checks before its first read.
 * 7. Each flush appends its changes to the change log, and a check reads the rows since `#version` (see
 *    `changeLog.ts`).
 * 8. When the paths no longer refer to the open files, commits fail immediately and reads fail shortly afterwards (see
 *    `fileIdentity.ts`).
 * 9. A commit by any process can be visible before it is durable. A transaction that wrote such a commit or read its
 *    changes completes only after a sync, even if it is read-only (see `unsyncedChanges.ts`).
 * 10. After a failed sync, the commits that waited for it fail with `CommitUnknown`. All other operations fail until
 *     the database is reopened.
 * 11. If the database was restored while it is open, the library is told to drop its caches, and all transactions fail
 *     with a retryable error (see `storeIdentity.ts`). The version of the next commit is at least the current time in
 *     microseconds, so the versions of lost commits are not used again.
 */
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import { systemClock } from "../../base/platform/effectInternals.ts"
import { ALL_KEYS, toChangeSet } from "../embedded/changeSet.ts"
import { OptimisticStore } from "../embedded/optimisticStore.ts"
import type { PendingCommit } from "../embedded/pendingCommit.ts"
import { mergeWrites } from "../embedded/resolvedWrites.ts"
import { BaseStoreBusy, type ExternalChanges } from "../embedded/sharedStore.ts"
import type { KvRow, OptionalValue, StringRange } from "../embedded/stringRanges.ts"
import { LocalNotifier } from "../shared/localNotifier.ts"
import type { Direction } from "../shared/sortedMap.ts"
import { ChangeDetector } from "./changeDetector.ts"
import { CheckpointPolicy } from "./checkpointPolicy.ts"
import type { SqliteFile } from "./database.ts"
import { isBusy, toBackendError, toCommitUnknown } from "./errors.ts"
import { LockQueue } from "./lockQueue.ts"
import { RangeDeleter } from "./rangeDeleter.ts"
import { ReadCache } from "./readCache.ts"
import { UnsyncedChanges } from "./unsyncedChanges.ts"
import { WalSync } from "./walSync.ts"

/**
 * Delay before a busy read is retried. Readers are locked out only while a database is being opened, closed or
 * recovered.
 */
const READ_RETRY_MILLIS = 5

/** Maximum time for which reads continue after the files were deleted or replaced. */
const FILE_CHECK_MILLIS = 250

/**
 * Interval between rechecks of all watched keys, which are a safety net for the change log. The first external commit
 * after the interval triggers the recheck.
 */
const FULL_RECHECK_MILLIS = 30_000

/** Sleeps on a system timer instead of the `Clock`, because other processes run in real time. */
export const sleepRealTime = (millis: number): Effect.Effect<void> => systemClock.sleep(Duration.millis(millis))

export class SqliteStore {
  readonly store: OptimisticStore
  readonly notifier = new LocalNotifier()
  readonly #file: SqliteFile
  readonly #cache = new ReadCache()
  readonly #changeDetector: ChangeDetector
  readonly #checkpoints: CheckpointPolicy
  readonly #rangeDeleter: RangeDeleter
  readonly #walSync: WalSync
  readonly #lockQueue: LockQueue
  readonly #unsynced: UnsyncedChanges
  #isFlushScheduled = false
  #hasWatches = false
  #version: number
  /** SQLite's own counter `schema_version` at `#version`. A restore through SQLite raises it. */
  #schemaVersion: number
  /** Whether the next commit is the first after a restore, and must skip the versions that lost commits had. */
  #mustSkipVersions = false
  /** The id of the change log's last row at `#version`. */
  #changeLogId: number
  /** The newest version that this process wrote and has not yet recorded in the version file, or 0. */
  #unrecordedVersion = 0
  /** Time of the last recheck of all watched keys. */
  #lastFullRecheckMillis = performance.now()
  /** SQLite's own counter `data_version` at the last check. It changes when another connection commits. */
  #dataVersion: number
  #drainCallbacks: Array<() => void> = []

  constructor(file: SqliteFile) {
    this.#file = file
    this.#dataVersion = file.acquireSnapshot()
    this.#version = file.version()
    this.#schemaVersion = file.storeIdentity.schemaVersion
    this.#changeLogId = file.changeLog.lastId()
    file.releaseSnapshot()
    // If SQLite syncs each commit itself, every visible version is durable.
    const durableVersion = file.defersSync ? 0 : Infinity
    this.#unsynced = new UnsyncedChanges(durableVersion, () => file.versionFile.read())
    this.#unsynced.add({ ...ALL_KEYS, since: 0, version: this.#version })
    this.store = new OptimisticStore({
      base: {
        get: (key) => this.#get(key),
        range: (begin, end, limit, direction) => this.#range(begin, end, limit, direction)
      },
      shared: {
        checkExternal: () => this.#read(() => this.#checkExternal()),
        hasSnapshot: () => file.hasSnapshot,
        awaitDurable: (ranges, version) => this.#awaitDurable(ranges, version),
        onWatchingChange: (state) => {
          this.#hasWatches = state === "watching"
          this.#detectChangesIfNeeded()
        }
      },
      version: this.#version,
      onPreCommit: () => this.#scheduleFlush()
    })
    this.#changeDetector = new ChangeDetector(file, {
      onVersionFileWrite: (version) => {
        if (this.#lockQueue.isWaiting) this.#flush()
        if (version > this.#version) this.store.pollExternal()
      },
      check: () => this.store.pollExternal()
    })
    this.#walSync = new WalSync({
      sync: (done) => file.sync(done),
      syncBlocking: () => file.syncBlocking(),
      latestVersion: () => this.#version,
      onSynced: (version) => this.#handleSynced(version),
      onFailed: (cause) => file.markSyncFailed(cause)
    })
    this.#lockQueue = new LockQueue(file.versionFile, () => this.#flush())
    this.#checkpoints = new CheckpointPolicy(file, {
      onRestarting: () => this.#lockQueue.request(),
      onUnblocked: () => {
        this.#lockQueue.removeRequest()
        this.#flush()
      },
      onSyncFailed: (cause) => this.#walSync.fail(cause)
    })
    this.#checkpoints.checkpointIfNeeded()
    this.#rangeDeleter = new RangeDeleter(file, () => this.#checkpoints.checkpointIfNeeded())
    this.#rangeDeleter.scheduleIfNeeded({ isLocalClear: false })
  }

  /** Calls `callback` when no flush or sync is outstanding and the checkpoint thread has stopped. */
  onDrained(callback: () => void): void {
    if (this.#isFlushScheduled) {
      this.#lockQueue.limitWaitForClose()
      this.#drainCallbacks.push(callback)
      return
    }
    this.#walSync.onIdle(() => {
      this.#checkpoints.stopThread(() => {
        const isDrained = !this.#isFlushScheduled && this.#walSync.isIdle && this.#checkpoints.isThreadStopped
        if (isDrained) callback()
        else this.onDrained(callback)
      })
    })
  }

  close(): void {
    this.store.closed = true
    this.#changeDetector.stop()
    this.#checkpoints.stop()
    this.#rangeDeleter.stop()
    this.#cache.clear()
    this.#file.close()
  }

  #detectChangesIfNeeded(): void {
    if (!this.store.closed) this.#changeDetector.setNeeded(this.#hasWatches || this.#lockQueue.isWaiting)
  }

  // --- reads ---

  /** Runs a read of the file, unless the file was deleted or replaced. `BaseStoreBusy` makes the caller retry. */
  #read<A>(run: () => A): A {
    try {
      this.#file.checkIdentity(FILE_CHECK_MILLIS)
      return run()
    } catch (cause) {
      this.#file.releaseSnapshot()
      this.#cache.clear()
      const error = this.#toRootCauseError(cause)
      throw isBusy(error) ? new BaseStoreBusy(error, sleepRealTime(READ_RETRY_MILLIS)) : error
    }
  }

  /**
   * Converts a thrown value to a `BackendError`. If the files were deleted or replaced, returns the error for that root
   * cause instead.
   */
  #toRootCauseError(cause: unknown): BackendError {
    try {
      this.#file.checkIdentity(0)
      return toBackendError(this.#file.filename, cause)
    } catch (identityError) {
      return toBackendError(this.#file.filename, identityError)
    }
  }

  #get(key: string): OptionalValue {
    if (this.#cache.has(key)) return this.#cache.get(key)
    const value = this.#read(() => this.#file.get(key))
    // Outside a SQLite transaction, a read may see an external commit after `#version`, so it is not cached.
    if (this.#file.hasSnapshot) this.#cache.recordRead(key, value)
    return value
  }

  #range(begin: string, end: string, limit: number, direction: Direction): ReadonlyArray<KvRow> {
    // The empty result of a read with limit 0 says nothing about the range, so it must not reach the cache.
    if (limit === 0 || this.#cache.isEmpty(begin, end)) return []
    const rows = this.#read(() => this.#file.range(begin, end, limit, direction))
    if (this.#file.hasSnapshot) this.#cache.recordRangeRead(begin, end, rows.length)
    return rows
  }

  /**
   * Returns the external changes since the last check, if any. Reads that follow immediately use the same snapshot as
   * the check.
   */
  #checkExternal(): ExternalChanges | undefined {
    const dataVersion = this.#file.acquireSnapshot()
    if (dataVersion === this.#dataVersion) return undefined
    const external = this.#readExternalChanges()
    this.#dataVersion = dataVersion
    return external
  }

  /**
   * Reads the changes since `#version` inside a SQLite transaction. WAL restarts and background deletions of already
   * cleared rows are commits without a new version, and change no keys.
   */
  #readExternalChanges(): ExternalChanges | undefined {
    const version = this.#file.version()
    this.#rangeDeleter.scheduleIfNeeded({ isLocalClear: false })
    const { schemaVersion } = this.#file.storeIdentity
    const mayBeRestored = schemaVersion !== this.#schemaVersion
    this.#schemaVersion = schemaVersion
    if (version < this.#version) return this.#rewind(version)
    if (mayBeRestored && !this.#continuesHistory(version)) return this.#rewind(version)
    // The log does not show a restored history whose rows have the same sizes as the lost ones. Another program may
    // also have edited rows without increasing the version.
    if (mayBeRestored || version === this.#version) this.#cache.clear()
    if (version === this.#version) return undefined
    const { changes, lastId } = this.#file.changeLog.read(this.#changeLogId, this.#version, version)
    this.#version = version
    this.#changeLogId = lastId
    for (const logged of changes) {
      this.#cache.invalidate(logged)
      this.#unsynced.add(logged)
    }
    if (performance.now() - this.#lastFullRecheckMillis >= FULL_RECHECK_MILLIS) {
      this.#lastFullRecheckMillis = performance.now()
      setImmediate(() => this.store.recheckWatches())
    }
    return { version, changes, isRewind: false }
  }

  /** Returns whether the change log shows that the database at `version` contains every commit up to `#version`. */
  #continuesHistory(version: number): boolean {
    const { changeLog } = this.#file
    const { isComplete, lastId } = changeLog.read(this.#changeLogId, this.#version, version)
    return isComplete && lastId === changeLog.lastId()
  }

  /** Discards what was known about the database, because a restore has taken it to `version`. */
  #rewind(version: number): ExternalChanges {
    this.#changeLogId = this.#file.changeLog.lastId()
    this.#version = version
    this.#mustSkipVersions = true
    this.#cache.clear()
    this.#unsynced.add({ ...ALL_KEYS, since: 0, version })
    return { version, changes: [ALL_KEYS], isRewind: true }
  }

  // --- flushing ---

  #scheduleFlush(): void {
    if (this.#isFlushScheduled) return
    this.#isFlushScheduled = true
    this.#flushAfterIteration(performance.now())
  }

  /** Flushes after an event loop iteration, or after further ones while more commits are expected. */
  #flushAfterIteration(sinceMillis: number): void {
    const pendingBefore = this.store.pending.length
    setImmediate(() => {
      const newCommits = this.store.pending.length - pendingBefore
      if (this.#walSync.shouldDelay(sinceMillis, newCommits)) this.#flushAfterIteration(sinceMillis)
      else this.#flush()
    })
  }

  #flush(): void {
    // The checkpoint calls this method again when it unblocks commits.
    if (!this.#isFlushScheduled || this.#checkpoints.isBlockingCommits) return
    if (this.store.pending.length === 0) return this.#endFlush(() => {})
    if (!this.#lockQueue.mayAcquire()) {
      const willRetry = this.#lockQueue.wait()
      if (willRetry) return this.#detectChangesIfNeeded()
    }
    let hasNoExternalCommits: boolean
    try {
      this.#file.checkIdentity(0)
      hasNoExternalCommits = this.#file.beginWrite(this.#version, this.store.version)
    } catch (cause) {
      if (isBusy(toBackendError(this.#file.filename, cause))) {
        const willRetry = this.#lockQueue.wait()
        if (willRetry) return this.#detectChangesIfNeeded()
      }
      return this.#endFlush(() => this.#failPending(this.#toRootCauseError(cause)))
    }
    const afterRebase: Array<() => void> = []
    let runCallbacks: () => void
    try {
      const external = hasNoExternalCommits ? undefined : this.#readExternalChanges()
      if (external !== undefined) afterRebase.push(this.store.rebase(external))
      if (this.#mustSkipVersions && this.store.pending.some(({ isReadOnly }) => !isReadOnly)) {
        this.#mustSkipVersions = false
        const nowMicros = Date.now() * 1_000
        afterRebase.push(this.store.skipTo(nowMicros))
      }
      runCallbacks = this.#writePending()
    } catch (cause) {
      const error = this.#toRootCauseError(cause instanceof BaseStoreBusy ? cause.error : cause)
      runCallbacks = () => this.#failPending(error)
    }
    this.#endFlush(() => {
      runCallbacks()
      for (const callback of afterRebase) callback()
    })
  }

  /** Lets the next commit schedule a flush, and then runs the callbacks of this one. */
  #endFlush(runCallbacks: () => void): void {
    this.#isFlushScheduled = false
    this.#lockQueue.leave()
    this.#detectChangesIfNeeded()
    runCallbacks()
    this.#checkpoints.checkpointIfNeeded()
    for (const callback of this.#drainCallbacks.splice(0)) this.onDrained(callback)
  }

  /** Writes the pending commits and commits the SQLite transaction. Returns a function that runs the callbacks. */
  #writePending(): () => void {
    const { pending, version } = this.store
    if (pending.length === 0) {
      this.#file.execute("ROLLBACK")
      return () => {}
    }
    const writeSet = mergeWrites(pending.map((commit) => commit.writeSet))
    const { keys, ranges } = toChangeSet(writeSet)
    const changes = { keys, ranges, since: this.#version, version }
    this.store.retainOldVersions()
    for (const range of ranges) this.#file.clear(range)
    for (const key of keys) this.#file.write(key, writeSet.writes.get(key))
    this.#file.setVersion(version)
    const changeLogId = this.#file.changeLog.append(this.#changeLogId, changes)
    this.#file.execute("COMMIT")
    // A write to the version file wakes the processes that wait for the lock. After a fast sync, one follows anyway.
    if (!this.#file.defersSync) this.#file.recordDurableVersion(version)
    else if (this.store.snapshots.isContended && !this.#walSync.isFast) this.#file.versionFile.touch()
    this.#version = version
    this.#unrecordedVersion = version
    this.#changeLogId = changeLogId
    this.#unsynced.add(changes)
    this.#cache.recordCommit(writeSet)
    if (ranges.length > 0) this.#rangeDeleter.scheduleIfNeeded({ isLocalClear: true })
    const commits = this.store.markApplied()
    return () => {
      this.store.snapshots.resumeReads()
      this.#acknowledge(commits, version)
    }
  }

  #failPending(error: BackendError): void {
    this.#cache.clear()
    try {
      this.#file.releaseSnapshot()
      if (this.#file.inTransaction) this.#file.execute("ROLLBACK")
    } finally {
      this.store.failPending(error)
    }
  }

  // --- durability ---

  /** Acknowledges written commits once they are durable. */
  #acknowledge(commits: ReadonlyArray<PendingCommit>, version: number): void {
    if (!this.#file.defersSync) return commits.forEach((commit) => commit.done(undefined))
    const done = commits.map((commit) => (failure?: BackendError) => commit.done(this.#toCommitError(commit, failure)))
    this.#walSync.wait(version, done)
  }

  /** Returns the error for a commit, if any. A write whose sync failed gets `CommitUnknown`. */
  #toCommitError(commit: PendingCommit, failure: BackendError | undefined): BackendError | undefined {
    if (failure === undefined) return undefined
    return this.#walSync.hasFailed && !commit.isReadOnly ? toCommitUnknown(failure) : failure
  }

  /** Records that the database is durable up to `version`. Runs before any waiter is notified. */
  #handleSynced(version: number): BackendError | undefined {
    try {
      if (this.#unrecordedVersion > 0) this.#file.recordDurableVersion(version)
      if (this.#unrecordedVersion <= version) this.#unrecordedVersion = 0
      this.#unsynced.markDurable(version)
      return undefined
    } catch (cause) {
      return toBackendError(this.#file.filename, cause)
    }
  }

  /** Waits until what a transaction has read in `ranges` is durable (9). Returns `undefined` if it already is. */
  #awaitDurable(
    ranges: ReadonlyArray<StringRange>,
    readVersion: number
  ): Effect.Effect<void, BackendError> | undefined {
    const version = this.#unsynced.requiredVersion(ranges, readVersion)
    if (version === undefined) return undefined
    return Effect.callback((resume) => {
      this.#walSync.wait(version, [(failure) => resume(failure === undefined ? Effect.void : Effect.fail(failure))])
    })
  }
}
