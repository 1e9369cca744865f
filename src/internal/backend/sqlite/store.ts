/**
 * The store of one SQLite file in this process: group commit, and the changes of other processes.
 *
 * Owner: the process holds one store a file, shared by all layers of that file and closed with the last of them. The
 * connection is used by this module alone, and is in no transaction of SQLite while the event loop goes round.
 *
 * 1. Accepted commits wait for the flush at the end of the running macrotask, or a little longer for others that come at
 *    the same time (see `groupCommit.ts`). One flush writes all of them in one transaction, and they are answered when the
 *    log was synced after it: concurrent commits share a sync, and later ones are written while it runs.
 * 2. If another process committed meanwhile, each commit's reads are read again within the flush and compared with what
 *    it saw, in order; a commit that saw something else is refused as a conflict, and the others get new versions. The
 *    group is taken when the lock is held, so no accepted commit is left that relies on what was refused.
 * 3. A lock that another process holds is tried for again from a timer, for `LOCK_LIMIT_MILLIS`; nothing blocks. The
 *    timers are the system's: another process keeps real time whatever `Clock` this one has.
 * 4. If a flush fails, nothing of it is in the file, and all that read it are stale. If it succeeds and was synced, its
 *    version is noted beside the database before its commits are answered, so that a later loss of it is found, and so that
 *    other processes know that it is on the disk (see `versionFile.ts`).
 * 5. `#known` is the file's version as of the newest commit that this process wrote or took notice of with nothing
 *    pending; only while the file has it do pending commits hold without being looked at again (2).
 * 6. `#cache` holds what the file held at the last look, and is emptied by a look or a flush that found a change by
 *    others. It spares queries, not looks: one comes before a transaction's first read (see `backend/embedded/optimisticStore.ts`).
 * 7. `#seen` is the newest version that was read in the file or written to it, and the one that the watches know of. Each
 *    flush notes in the file what it changed, and who looks reads what was changed since `#seen` (see `changeLog.ts`).
 * 8. When the files at the paths are no longer those that are open, reads fail soon and commits at once (see
 *    `fileIdentity.ts`).
 * 9. What is in the file need not be on the disk, whoever wrote it. `#durable` is a version up to which it is. Whoever
 *    relies on a later one, and be it that he only read it, is answered after a sync.
 * 10. When a sync has failed, those who waited for it fail as unknown, and all else fails, until the file is opened again.
 */
import * as Effect from "effect/Effect"
import { BackendError, Conflict, TransactionTooOld } from "../../../BackendError.ts"
import { summarizeChanges } from "../embedded/changeSummary.ts"
import { BaseStoreBusy, type ExternalChanges, OptimisticStore } from "../embedded/optimisticStore.ts"
import {
  type PendingCommit,
  type ResolvedWrites,
  resolveMutations,
  type KvRow,
  validateReads,
  mergeWrites,
  type OptionalValue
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

/** Longer than any flush of another process, shorter than a call's patience. */
const LOCK_TIMEOUT_MILLIS = 10_000

const LOCK_RETRY_INITIAL_MILLIS = 1
const LOCK_RETRY_MAX_MILLIS = 50

/** Readers are locked out only while a file is opened, closed or recovered. */
const READ_RETRY_MILLIS = 5

/** For how long reads go on in files that somebody took away (8). */
const IDENTITY_CHECK_MILLIS = 250

/** So often all watched keys are read again while others commit, in slices: a net below the log of changes (7). */
const FULL_RECHECK_MILLIS = 30_000

/** Waits in real time: another process keeps no other. */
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
  /** A version up to which the file is on the disk (9). */
  #durableVersion: number
  /** The newest version that this process wrote. */
  #writtenVersion = 0
  /** What the newest commits up to `#known` changed. */
  #changeLog: ChangeLog.Segments
  /** When all watched keys were read last. */
  #lastFullRecheckMillis = performance.now()
  /** SQLite's own count of the changes by others, at the last look. */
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
    this.#changeDetector = new ChangeDetector(file, () => !this.store.closed && this.store.pollExternal(), () => this.#baseVersion)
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

  /** Calls back when nothing waits for a flush or a sync, and no other thread has the file open. */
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
      const error = this.#diagnose(cause)
      throw isBusy(error) ? new BaseStoreBusy(error, sleepRealTime(READ_RETRY_MILLIS)) : error
    }
  }

  /** What a file that was taken away fails with is a consequence (8). */
  #diagnose(cause: unknown): BackendError {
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

  /** What others did to the file since the last look, if they did anything. What is read at once is of the state that it finds. */
  #checkExternal(): ExternalChanges | undefined {
    const dataVersion = this.#file.acquireSnapshot()
    if (dataVersion === this.#dataVersion) {
      this.#cache.confirm()
      return undefined
    }
    this.#cache.clear()
    const version = this.#file.version()
    this.#dataVersion = dataVersion
    // with commits pending, the flush has to find out too (2)
    if (this.#pending.length === 0) this.#baseVersion = version
    this.#rangeDeleter.scheduleIfNeeded(false)
    return this.#readExternalChanges(version)
  }

  /** What others changed up to a version (7). */
  #readExternalChanges(version: number): ExternalChanges {
    this.#changeLog = this.#file.readChangeLog()
    const changes = ChangeLog.changesBetween(this.#changeLog, this.#latestVersion, version)
    this.#latestVersion = version
    const now = performance.now()
    if (changes !== undefined && now - this.#lastFullRecheckMillis < FULL_RECHECK_MILLIS) return { version, changes }
    this.#lastFullRecheckMillis = now
    return { version, changes: undefined }
  }

  // --- the flush ---

  #schedule(): void {
    if (this.#scheduled) return
    this.#scheduled = true
    this.#commitWindow.start()
  }

  #flush(): void {
    // goes on when it is released
    if (this.#checkpoints.isBlockingCommits) return
    this.#scheduled = false
    if (this.#pending.length === 0) return
    let isUnchanged: boolean
    try {
      this.#file.checkIdentity(0)
      isUnchanged = this.#file.beginWrite(this.#baseVersion, this.store.version)
    } catch (cause) {
      return this.#handleBeginFailure(this.#diagnose(cause))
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
      this.#failCommits(commits, this.#diagnose(cause))
    }
    this.#checkpoints.checkpointIfNeeded()
    this.#notifyDrained()
  }

  #flushIn(millis: number): void {
    this.#scheduled = true
    setTimeout(() => this.#flush(), millis)
  }

  /** Nobody else committed: all that was accepted holds (1). */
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

  /** Commits what was written, and notes what that was (7). */
  #commitFlush(since: number, version: number, writeSet: ResolvedWrites): void {
    const changes = ChangeLog.append(this.#changeLog, since, version, summarizeChanges(writeSet.writes, writeSet.clears))
    this.#file.setVersion(version)
    this.#file.writeChangeLog(changes, this.#changeLog)
    this.#file.execute("COMMIT")
    this.#changeLog = changes
    this.#writtenVersion = version
    if (!this.#file.defersSync) this.#file.recordDurableVersion(version)
  }

  /** Answers commits that hold, once they are on the disk (9). */
  #acknowledge(commits: ReadonlyArray<PendingCommit>): void {
    if (commits.length === 0) return
    const isLatestLocal = this.#writtenVersion === this.#latestVersion
    if (this.#latestVersion <= this.#durableVersion || (!isLatestLocal && this.#isDurable(this.#latestVersion))) {
      for (const commit of commits) commit.done(undefined)
    } else {
      const done = commits.map((commit) => (failure?: BackendError) => commit.done(this.#toCommitError(commit, failure)))
      this.#walSync.wait(this.#latestVersion, done)
    }
  }

  /** Nobody knows what became of a commit whose sync failed (10). */
  #toCommitError(commit: PendingCommit, failure: BackendError | undefined): BackendError | undefined {
    return failure !== undefined && this.#walSync.hasFailed && !commit.isReadOnly ? toCommitUnknown(failure) : failure
  }

  /** Notes that the file is on the disk up to a version, before anybody is told. */
  #handleSynced(version: number): BackendError | undefined {
    try {
      if (this.#writtenVersion > this.#durableVersion) this.#file.recordDurableVersion(version)
      this.#durableVersion = Math.max(this.#durableVersion, version)
      return undefined
    } catch (cause) {
      return toBackendError(this.#file.filename, cause)
    }
  }

  /** What whoever read up to a version waits for before it tells; `undefined` when that is on the disk (9). */
  #whenDurable(version: number): Effect.Effect<void, BackendError> | undefined {
    if (this.#isDurable(version)) return undefined
    return Effect.callback((resume) => {
      this.#walSync.wait(version, [(failure) => resume(failure === undefined ? Effect.void : Effect.fail(failure))])
    })
  }

  /** Whether this process knows that the file is on the disk up to a version; others may have synced it (4). */
  #isDurable(version: number): boolean {
    if (version <= this.#durableVersion) return true
    this.#durableVersion = Math.max(this.#durableVersion, Math.min(this.#file.durableVersion(), this.#latestVersion))
    return version <= this.#durableVersion
  }

  /** The thread that began the log anew changed nothing that anybody reads. */
  #handleWalRestart(): void {
    try {
      const dataVersion = this.#file.dataVersion()
      if (this.#file.version() === this.#baseVersion) this.#dataVersion = dataVersion
    } catch {
      // the next look finds out
    }
  }

  #resumeFlush(): void {
    if (this.#scheduled) this.#flush()
  }

  /** Others committed: what was read is read again (2). */
  #revalidate(commits: ReadonlyArray<PendingCommit>, fileVersion: number): void {
    this.#cache.clear()
    // greater than every version that anybody was told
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
      // two processes that took turns at the same pace would meet again and again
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

/** A commit that writes nothing does not conflict: it read what is gone. */
const revalidationError = (commit: PendingCommit): BackendError =>
  new BackendError({
    reason: commit.isReadOnly
      ? new TransactionTooOld({ message: "another process wrote what this transaction relied on: run it again" })
      : new Conflict({ message: "another process wrote what this transaction read: run it again" })
  })
