/**
 * The in-process store for one SQLite file. It implements group commit and handles external commits, which are commits
 * made by other processes.
 *
 * Owner: the process has one store per file, shared by all backend layers for that file and closed with the last of
 * them. Only this module uses the connection. No SQLite transaction stays open across event loop iterations.
 *
 * 1. Pending commits are flushed at the end of the current macrotask, or slightly later if more are arriving (see
 *    `groupCommit.ts`). A flush writes them in one SQLite transaction, and they are acknowledged after the next WAL
 *    sync. Concurrent commits share a sync, and later commits are written while it runs.
 * 2. After an external commit, the flush revalidates the pending commits in order by repeating their reads. A commit
 *    whose reads have changed fails with a conflict, and the others get new versions. The flush acquires the write lock
 *    first and then takes all pending commits at once. A commit that read the writes of a rejected commit is therefore
 *    revalidated in the same flush.
 * 3. If another process holds the write lock, the flush retries on a timer for up to `LOCK_TIMEOUT_MILLIS` and never
 *    blocks. It uses system timers, because other processes run in real time regardless of this process's `Clock`.
 * 4. A failed flush writes nothing, and every transaction that read its writes becomes stale. After a successful flush
 *    and sync, the version is written to the version file before the commits are acknowledged. This makes a later loss
 *    detectable and shows other processes that the version is durable (see `versionFile.ts`).
 * 5. `#baseVersion` is the database version on which the pending commits are based. A local flush advances it. An
 *    external commit advances it only if no commit is pending. A flush skips revalidation (invariant 2) only if the
 *    database is still at this version.
 * 6. `#cache` reflects the database as of the last check for external commits, and is emptied when a check or a flush
 *    finds one. It saves queries but not checks: every transaction checks before its first read (see
 *    `backend/embedded/optimisticStore.ts`).
 * 7. `#latestVersion` is the newest version read from or written to the database. Watches have been checked against all
 *    changes up to this version. Each flush appends its changes to the change log, and a check reads the changes since
 *    `#latestVersion` (see `changeLog.ts`).
 * 8. When the paths no longer refer to the open files, commits fail immediately and reads fail shortly afterwards (see
 *    `fileIdentity.ts`).
 * 9. A commit by any process can be visible before it is durable. The database is durable up to `#durableVersion`. A
 *    transaction that read or wrote a later version completes only after a sync, even if it is read-only.
 * 10. After a failed sync, the commits that waited for it fail with `CommitUnknown`. All other operations fail until
 *     the database is reopened.
 */
import * as Effect from "effect/Effect"
import { BackendError, Conflict, TransactionTooOld } from "../../../BackendError.ts"
import { summarizeChanges } from "../embedded/changeSummary.ts"
import { BaseStoreBusy, type ExternalChanges, OptimisticStore } from "../embedded/optimisticStore.ts"
import {
  type KvRow,
  mergeWrites,
  type OptionalValue,
  type PendingCommit,
  type ResolvedWrites,
  resolveMutations,
  validateReads
} from "../embedded/pendingCommit.ts"
import { LocalNotifier } from "../shared/localNotifier.ts"
import { ChangeDetector } from "./changeDetector.ts"
import * as ChangeLog from "./changeLog.ts"
import { CheckpointPolicy } from "./checkpointPolicy.ts"
import type { SqliteFile } from "./database.ts"
import { isBusy, toBackendError, toCommitUnknown } from "./errors.ts"
import { GroupCommitWindow } from "./groupCommit.ts"
import { RangeDeleter } from "./rangeDeleter.ts"
import { ReadCache } from "./readCache.ts"
import { WalSync } from "./walSync.ts"

/**
 * Maximum wait for the write lock. It is longer than any flush by another process and shorter than a call's timeout.
 */
const LOCK_TIMEOUT_MILLIS = 10_000

const LOCK_RETRY_INITIAL_MILLIS = 1
const LOCK_RETRY_MAX_MILLIS = 50

/**
 * Delay before a busy read is retried. Readers are locked out only while a database is being opened, closed or
 * recovered.
 */
const READ_RETRY_MILLIS = 5

/** Maximum time for which reads continue after the files were deleted or replaced (invariant 8). */
const IDENTITY_CHECK_MILLIS = 250

/**
 * Interval between rechecks of all watched keys, which are a safety net for the change log (invariant 7). The first
 * external commit after the interval triggers the recheck.
 */
const FULL_RECHECK_MILLIS = 30_000

/** Sleeps on a system timer instead of the `Clock`, because other processes run in real time. */
export const sleepRealTime = (millis: number): Effect.Effect<void> =>
  Effect.callback((resume) => {
    const timer = setTimeout(() => resume(Effect.void), millis)
    return Effect.sync(() => clearTimeout(timer))
  })

export class SqliteStore {
  readonly store: OptimisticStore
  readonly signals = new LocalNotifier()
  readonly #file: SqliteFile
  readonly #cache = new ReadCache()
  readonly #changeDetector: ChangeDetector
  readonly #checkpoints: CheckpointPolicy
  readonly #rangeDeleter: RangeDeleter
  readonly #walSync: WalSync
  readonly #commitWindow: GroupCommitWindow
  #pending: Array<PendingCommit> = []
  #scheduled = false
  #lockWaitStartMillis: number | undefined
  #lockAttempts = 0
  #baseVersion: number
  #latestVersion: number
  /** The version up to which the database is known to be durable (invariant 9). */
  #durableVersion: number
  /** The newest version that this process wrote. */
  #writtenVersion = 0
  /** The change log of the latest commits up to `#baseVersion`. */
  #changeLog: ChangeLog.Segments
  /** Time of the last recheck of all watched keys. */
  #lastFullRecheckMillis = performance.now()
  /** SQLite's `data_version` at the last check for external commits. */
  #dataVersion: number
  #drainCallbacks: Array<() => void> = []

  constructor(file: SqliteFile) {
    this.#file = file
    this.#dataVersion = file.dataVersion()
    this.#baseVersion = this.#latestVersion = file.version()
    this.#changeLog = file.readChangeLog()
    this.#durableVersion = file.defersSync ? file.durableVersion() : Infinity
    this.store = new OptimisticStore({
      base: {
        get: (key) => this.#get(key),
        range: (begin, end, limit, reverse) => this.#range(begin, end, limit, reverse),
        hasUnconfirmedReads: () => this.#cache.hasUnconfirmedReads,
        checkExternal: () => this.#read(() => this.#checkExternal()),
        awaitDurable: (version) => this.#whenDurable(version)
      },
      version: this.#baseVersion,
      shared: true,
      onPreCommit: (commit) => {
        this.#pending.push(commit)
        this.#schedule()
      },
      onWatchingChange: (hasWatches) => hasWatches ? this.#changeDetector.start() : this.#changeDetector.stop()
    })
    this.#changeDetector = new ChangeDetector(
      file,
      () => !this.store.closed && this.store.pollExternal(),
      () => this.#baseVersion
    )
    this.#walSync = new WalSync({
      sync: (done) => file.sync(done),
      syncBlocking: () => file.syncBlocking(),
      latestVersion: () => this.#latestVersion,
      onSynced: (version) => this.#handleSynced(version),
      onFailed: (cause) => file.markSyncFailed(cause)
    })
    const flush = () => this.#flush()
    this.#commitWindow = new GroupCommitWindow(this.#walSync, {
      pending: () => this.#pending.length,
      flush,
      flushInMicrotask: () => file.runInMicrotask(flush)
    })
    this.#checkpoints = new CheckpointPolicy(file, {
      onUnblocked: () => this.#resumeFlush(),
      onWalRestarted: () => this.#handleWalRestart(),
      onSyncFailed: (cause) => this.#walSync.fail(cause)
    })
    this.#checkpoints.checkpointIfNeeded()
    this.#rangeDeleter = new RangeDeleter(file, () => this.#checkpoints.checkpointIfNeeded())
    this.#rangeDeleter.scheduleIfNeeded(false)
  }

  /** Calls `callback` when no flush or sync is outstanding and the checkpoint thread has stopped. */
  onDrained(callback: () => void): void {
    if (this.#pending.length > 0) return void this.#drainCallbacks.push(() => this.onDrained(callback))
    this.#walSync.onIdle(() => {
      this.#checkpoints.stopThread(() => {
        const isDrained = this.#pending.length === 0 && this.#walSync.isIdle && this.#checkpoints.isThreadStopped
        if (!isDrained) this.onDrained(callback)
        else callback()
      })
    })
  }

  close(): void {
    this.store.closed = true
    this.#changeDetector.stop()
    this.#checkpoints.stop()
    this.#rangeDeleter.stop()
    this.#file.close()
  }

  // --- reads ---

  #read<A>(run: () => A): A {
    try {
      this.#file.checkIdentity(IDENTITY_CHECK_MILLIS)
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
   * cause instead (invariant 8).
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
    this.#cache.recordRead(key, value)
    if (this.#file.hasSnapshot) this.#cache.confirm()
    return value
  }

  #range(begin: string, end: string, limit: number, reverse: boolean): ReadonlyArray<KvRow> {
    if (this.#cache.isEmpty(begin, end)) return []
    const rows = this.#read(() => this.#file.range(begin, end, limit, reverse))
    this.#cache.recordRangeRead(begin, end, rows.length)
    if (this.#file.hasSnapshot) this.#cache.confirm()
    return rows
  }

  /**
   * Returns the external changes since the last check, if any. Reads that follow immediately use the same snapshot as
   * the check.
   */
  #checkExternal(): ExternalChanges | undefined {
    const dataVersion = this.#file.acquireSnapshot()
    if (dataVersion === this.#dataVersion) {
      this.#cache.confirm()
      return undefined
    }
    this.#cache.clear()
    const version = this.#file.version()
    this.#dataVersion = dataVersion
    // With commits pending, `#baseVersion` stays unchanged so that the flush revalidates them (invariant 2).
    if (this.#pending.length === 0) this.#baseVersion = version
    this.#rangeDeleter.scheduleIfNeeded(false)
    return this.#readExternalChanges(version)
  }

  /** Reads the external changes up to `version` from the change log (invariant 7). */
  #readExternalChanges(version: number): ExternalChanges {
    this.#changeLog = this.#file.readChangeLog()
    const changes = ChangeLog.changesBetween(this.#changeLog, this.#latestVersion, version)
    this.#latestVersion = version
    const now = performance.now()
    if (changes !== undefined && now - this.#lastFullRecheckMillis < FULL_RECHECK_MILLIS) return { version, changes }
    this.#lastFullRecheckMillis = now
    return { version, changes: undefined }
  }

  // --- flushing ---

  #schedule(): void {
    if (this.#scheduled) return
    this.#scheduled = true
    this.#commitWindow.start()
  }

  #flush(): void {
    // `#resumeFlush` continues when the checkpoint unblocks commits.
    if (this.#checkpoints.isBlockingCommits) return
    this.#scheduled = false
    if (this.#pending.length === 0) return
    let isUnchanged: boolean
    try {
      this.#file.checkIdentity(0)
      isUnchanged = this.#file.beginWrite(this.#baseVersion, this.store.version)
    } catch (cause) {
      return this.#handleBeginFailure(this.#toRootCauseError(cause))
    }
    this.#lockWaitStartMillis = undefined
    this.#lockAttempts = 0
    const commits = this.#pending
    this.#pending = []
    try {
      const version = isUnchanged ? this.#baseVersion : this.#file.version()
      if (version === this.#baseVersion) this.#writeAll(commits)
      else this.#revalidate(commits, version)
    } catch (cause) {
      this.#failCommits(commits, this.#toRootCauseError(cause))
    }
    this.#checkpoints.checkpointIfNeeded()
    this.#notifyDrained()
  }

  #flushIn(millis: number): void {
    this.#scheduled = true
    setTimeout(() => this.#flush(), millis)
  }

  /** Writes the commits without revalidation, which is valid when there was no external commit (invariant 1). */
  #writeAll(commits: ReadonlyArray<PendingCommit>): void {
    const writeSet = mergeWrites(commits)
    this.store.retainOldVersions()
    this.#write(writeSet)
    this.#commitFlush(this.#baseVersion, this.store.version, writeSet)
    this.#baseVersion = this.#latestVersion = this.store.version
    this.#cache.recordCommit(writeSet)
    this.store.markApplied()
    this.#acknowledge(commits)
  }

  #write({ clears, writes }: ResolvedWrites): void {
    for (const range of clears) this.#file.clear(range)
    writes.forEach((value, key) => this.#file.write(key, value))
    if (clears.length > 0) this.#rangeDeleter.scheduleIfNeeded(true)
  }

  /** Updates the version and the change log (invariant 7), and commits the SQLite transaction. */
  #commitFlush(since: number, version: number, writeSet: ResolvedWrites): void {
    const changes = ChangeLog.append(
      this.#changeLog,
      since,
      version,
      summarizeChanges(writeSet.writes, writeSet.clears)
    )
    this.#file.setVersion(version)
    this.#file.writeChangeLog(changes, this.#changeLog)
    this.#file.execute("COMMIT")
    this.#changeLog = changes
    this.#writtenVersion = version
    if (!this.#file.defersSync) this.#file.recordDurableVersion(version)
  }

  /** Acknowledges successful commits once they are durable (invariant 9). */
  #acknowledge(commits: ReadonlyArray<PendingCommit>): void {
    if (commits.length === 0) return
    const isLatestLocal = this.#writtenVersion === this.#latestVersion
    if (this.#latestVersion <= this.#durableVersion || (!isLatestLocal && this.#isDurable(this.#latestVersion))) {
      for (const commit of commits) commit.done(undefined)
    } else {
      const done = commits.map((commit) => (failure?: BackendError) =>
        commit.done(this.#toCommitError(commit, failure))
      )
      this.#walSync.wait(this.#latestVersion, done)
    }
  }

  /** Returns the error for a commit, if any. A write whose sync failed gets `CommitUnknown` (invariant 10). */
  #toCommitError(commit: PendingCommit, failure: BackendError | undefined): BackendError | undefined {
    return failure !== undefined && this.#walSync.hasFailed && !commit.isReadOnly ? toCommitUnknown(failure) : failure
  }

  /** Records that the database is durable up to `version`. Runs before any waiter is notified. */
  #handleSynced(version: number): BackendError | undefined {
    try {
      if (this.#writtenVersion > this.#durableVersion) this.#file.recordDurableVersion(version)
      this.#durableVersion = Math.max(this.#durableVersion, version)
      return undefined
    } catch (cause) {
      return toBackendError(this.#file.filename, cause)
    }
  }

  /** Returns an effect that waits until `version` is durable, or `undefined` if it already is (invariant 9). */
  #whenDurable(version: number): Effect.Effect<void, BackendError> | undefined {
    if (this.#isDurable(version)) return undefined
    return Effect.callback((resume) => {
      this.#walSync.wait(version, [(failure) => resume(failure === undefined ? Effect.void : Effect.fail(failure))])
    })
  }

  /** Returns whether `version` is known to be durable, possibly through another process's sync (invariant 4). */
  #isDurable(version: number): boolean {
    if (version <= this.#durableVersion) return true
    this.#durableVersion = Math.max(this.#durableVersion, Math.min(this.#file.durableVersion(), this.#latestVersion))
    return version <= this.#durableVersion
  }

  /**
   * Records SQLite's new `data_version` after a WAL restart, so that the restart does not count as an external commit.
   * The restart changes no keys.
   */
  #handleWalRestart(): void {
    try {
      const dataVersion = this.#file.dataVersion()
      if (this.#file.version() === this.#baseVersion) this.#dataVersion = dataVersion
    } catch {
      // The next check then treats the restart as an external commit, which is harmless.
    }
  }

  #resumeFlush(): void {
    if (this.#scheduled) this.#flush()
  }

  /**
   * Repeats the reads of each commit after an external commit, and writes the commits that are still valid (invariant
   * 2).
   */
  #revalidate(commits: ReadonlyArray<PendingCommit>, fileVersion: number): void {
    this.#cache.clear()
    // New versions must be greater than every version already handed out.
    let version = Math.max(fileVersion, this.store.version)
    const get = (key: string) => this.#file.get(key)
    const rowsBetween = (begin: string, end: string, limit = Infinity) => this.#file.range(begin, end, limit, false)
    const rejected = new Set<PendingCommit>()
    const written: Array<ResolvedWrites> = []
    for (const commit of commits) {
      if (!validateReads(commit, rowsBetween)) rejected.add(commit)
      else if (!commit.isReadOnly) {
        commit.version = ++version
        const writeSet = resolveMutations(commit.request, version, get, rowsBetween)
        written.push(writeSet)
        this.#write(writeSet)
      }
    }
    const { changes } = this.#readExternalChanges(fileVersion)
    const dataVersion = this.#file.dataVersion()
    if (written.length > 0) this.#commitFlush(fileVersion, version, mergeWrites(written))
    else this.#file.execute("ROLLBACK")
    this.#dataVersion = dataVersion
    this.#baseVersion = this.#latestVersion = written.length > 0 ? version : fileVersion
    this.store.reset({ version, changes })
    for (const commit of rejected) commit.done(revalidationError(commit))
    this.#acknowledge(commits.filter((commit) => !rejected.has(commit)))
  }

  #handleBeginFailure(error: BackendError): void {
    const now = performance.now()
    this.#lockWaitStartMillis ??= now
    if (isBusy(error) && now - this.#lockWaitStartMillis <= LOCK_TIMEOUT_MILLIS) {
      const maxDelayMillis = Math.min(LOCK_RETRY_MAX_MILLIS, LOCK_RETRY_INITIAL_MILLIS * 2 ** this.#lockAttempts++)
      // Jitter keeps two processes from retrying in lockstep.
      return this.#flushIn(Math.random() * maxDelayMillis)
    }
    this.#lockWaitStartMillis = undefined
    this.#lockAttempts = 0
    const commits = this.#pending
    this.#pending = []
    this.#failCommits(commits, error)
    this.#notifyDrained()
  }

  #failCommits(commits: ReadonlyArray<PendingCommit>, error: BackendError): void {
    this.#cache.clear()
    try {
      this.#file.releaseSnapshot()
      if (this.#file.inTransaction) this.#file.execute("ROLLBACK")
    } finally {
      this.store.reset({ version: this.store.version, changes: undefined })
      for (const commit of commits) commit.done(error)
    }
  }

  #notifyDrained(): void {
    for (const callback of this.#drainCallbacks.splice(0)) this.onDrained(callback)
  }
}

/**
 * Returns the error for a failed revalidation. Read-only commits never conflict, so they fail with `TransactionTooOld`.
 */
const revalidationError = (commit: PendingCommit): BackendError =>
  new BackendError({
    reason: commit.isReadOnly
      ? new TransactionTooOld({
        message: "another process invalidated this transaction's snapshot. Retry the transaction"
      })
      : new Conflict({ message: "another process changed a key that this transaction read. Retry the transaction" })
  })
