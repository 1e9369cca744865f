/**
 * Bounds the size of the WAL by scheduling checkpoints and WAL restarts on a worker thread (see `checkpointer.ts`). A
 * reader with an open snapshot prevents the restart, and the WAL then grows with every commit.
 *
 * A _checkpoint_ copies the WAL's pages (_frames_) into the database, and a _restart_ makes SQLite write the WAL from
 * its beginning again. SQLite's automatic checkpoints run inside a commit, where they would block the event loop.
 *
 * Owner: `store.ts`. Nothing runs while the WAL is small.
 *
 * 1. Most of the WAL is checkpointed concurrently with commits. Commits are blocked only for the remaining frames and
 *    the restart, which also truncates an oversized WAL (`journal_size_limit`).
 * 2. An incomplete checkpoint is retried with exponential backoff for as long as the WAL is large.
 * 3. Overlapping readers could prevent a restart indefinitely. When the WAL is far too large, a forced checkpoint
 *    therefore blocks commits briefly. Earlier readers finish in that time, and new readers do not need the WAL once it
 *    is fully checkpointed.
 * 4. If the worker thread exits or cannot be started, SQLite's automatic checkpoints take over and run inside commits.
 * 5. All writing processes see the WAL reach the threshold. A process blocks commits only if no other process is
 *    checkpointing or has restarted the WAL meanwhile.
 */
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import { Checkpointer, type CheckpointResult, isSyncFailure } from "./checkpointer.ts"
import { type SqliteFile, WAL_SIZE_LIMIT_BYTES } from "./database.ts"

/**
 * Maximum number of WAL frames that may remain after a passive checkpoint if a restart is to follow. Concurrent commits
 * always leave a few frames. More than this means that a reader has an open snapshot.
 */
const MAX_REMAINING_FRAMES = 1_000

/**
 * Maximum time for which a restart waits for other readers and writers while it blocks commits. Syncs add to this time.
 */
const RESTART_TIMEOUT_MILLIS = 10

/**
 * Number of commits between frame count checks while the WAL file is within its size limit. A check costs two reads.
 */
const COMMITS_PER_SIZE_CHECK = 16

const RETRY_INITIAL_MILLIS = 100
const RETRY_MAX_MILLIS = 10_000

/** WAL size at which a checkpoint is forced: it blocks commits, so that overlapping readers cannot prevent the restart. */
const FORCE_THRESHOLD_BYTES = 67_108_864

/**
 * Maximum time for which a forced checkpoint waits for readers: enough for a short backup, but too short for callers to
 * notice.
 */
const FORCE_TIMEOUT_MILLIS = 500

const FORCE_RETRY_INITIAL_MILLIS = 10_000
const FORCE_RETRY_MAX_MILLIS = 600_000

/** Callbacks to the store. */
export interface CheckpointHooks {
  /** Called before a restart, which needs the write lock. */
  readonly onRestarting: () => void
  /** Called when commits may resume. */
  readonly onUnblocked: () => void
  /** Called when a sync failed during a checkpoint. */
  readonly onSyncFailed: (cause: unknown) => void
}

export class CheckpointPolicy {
  readonly #file: SqliteFile
  readonly #hooks: CheckpointHooks
  #thread: Checkpointer | undefined
  #isRunning = false
  #isBlockingCommits = false
  #isStopped = false
  #commits = 0
  #retryTimer: NodeJS.Timeout | undefined
  #retryMillis = RETRY_INITIAL_MILLIS
  #nextForceAt = 0
  #forceRetryMillis = FORCE_RETRY_INITIAL_MILLIS
  #idleCallbacks: Array<() => void> = []

  constructor(file: SqliteFile, hooks: CheckpointHooks) {
    this.#file = file
    this.#hooks = hooks
  }

  /** Whether commits must wait until `onUnblocked` is called. */
  get isBlockingCommits(): boolean {
    return this.#isBlockingCommits
  }

  /** Whether the worker thread is stopped, so that it does not have the database open. */
  get isThreadStopped(): boolean {
    return !this.#isRunning && this.#thread === undefined
  }

  /** Starts a checkpoint if the WAL is too large. */
  checkpointIfNeeded(): void {
    if (this.#isRunning || this.#isStopped || !this.#file.defersSync) return
    if (this.#file.walBytes >= FORCE_THRESHOLD_BYTES && performance.now() >= this.#nextForceAt) {
      this.#start({ isForced: true })
    } else if (this.#retryTimer === undefined && this.#sampleWalSize()) this.#start({ isForced: false })
  }

  /** Returns whether the WAL needs a checkpoint. Within the size limit, only some calls read the WAL to find out. */
  #sampleWalSize(): boolean {
    if (this.#file.walBytes > WAL_SIZE_LIMIT_BYTES) return true
    const isCheckDue = this.#commits % COMMITS_PER_SIZE_CHECK === 0
    this.#commits++
    return isCheckDue && this.#file.needsCheckpoint
  }

  /** Like `#sampleWalSize`, but always reads the WAL. */
  #isWalLarge(): boolean {
    this.#commits = 0
    this.#refreshWalSize()
    return this.#sampleWalSize()
  }

  /**
   * Stops the worker thread after its current checkpoint and calls `onStopped`. The next checkpoint starts a new
   * thread.
   */
  stopThread(onStopped: () => void): void {
    if (this.#isRunning) {
      this.#idleCallbacks.push(() => this.stopThread(onStopped))
      return
    }
    const thread = this.#thread
    this.#thread = undefined
    if (thread === undefined) onStopped()
    else thread.stop(onStopped)
  }

  stop(): void {
    this.#isStopped = true
    clearTimeout(this.#retryTimer)
  }

  #start({ isForced }: { readonly isForced: boolean }): void {
    clearTimeout(this.#retryTimer)
    this.#retryTimer = undefined
    this.#isRunning = true
    this.#isBlockingCommits = isForced
    try {
      this.#thread ??= new Checkpointer(this.#file.filename, this.#file.identity, WAL_SIZE_LIMIT_BYTES)
      this.#thread.run({ _tag: "Copy" }, (result) => {
        const hasFailed = result === undefined || result.error !== undefined
        if (hasFailed) return this.#finish(result, isForced)
        const isHeldByReader = result.remainingFrames > MAX_REMAINING_FRAMES
        if (isHeldByReader && !isForced) return this.#finish(result, isForced)
        // Another process may have restarted the WAL meanwhile, and then no commit needs to be blocked.
        if (!this.#isWalLarge()) return this.#finish({ remainingFrames: 0, isRestarted: true }, isForced)
        this.#isBlockingCommits = true
        this.#hooks.onRestarting()
        const waitMillis = isForced ? FORCE_TIMEOUT_MILLIS : RESTART_TIMEOUT_MILLIS
        this.#thread!.run({ _tag: "Restart", waitMillis }, (restartResult) => this.#finish(restartResult, isForced))
      })
    } catch {
      this.#finish(undefined, isForced)
    }
  }

  #finish(result: CheckpointResult | undefined, wasForced: boolean): void {
    this.#isRunning = false
    this.#isBlockingCommits = false
    if (result === undefined) this.#fallBackToAutoCheckpoint()
    else if (isSyncFailure(result)) this.#hooks.onSyncFailed(result.error)
    else if (result.isRestarted) this.#handleRestart()
    else this.#scheduleRetry(wasForced)
    this.#hooks.onUnblocked()
    for (const callback of this.#idleCallbacks.splice(0)) callback()
  }

  #handleRestart(): void {
    this.#retryMillis = RETRY_INITIAL_MILLIS
    this.#forceRetryMillis = FORCE_RETRY_INITIAL_MILLIS
    this.#refreshWalSize()
  }

  #refreshWalSize(): void {
    // The identity check also measures the WAL. If it fails, the next commit reports the error.
    tryOr(() => this.#file.checkIdentity(0), undefined)
  }

  #scheduleRetry(wasForced: boolean): void {
    if (wasForced) {
      this.#nextForceAt = performance.now() + this.#forceRetryMillis
      this.#forceRetryMillis = Math.min(2 * this.#forceRetryMillis, FORCE_RETRY_MAX_MILLIS)
    }
    if (this.#isStopped) return
    this.#retryTimer = setTimeout(() => {
      this.#retryTimer = undefined
      if (!this.#isWalLarge()) return this.#handleRestart()
      this.#commits = 0
      this.checkpointIfNeeded()
    }, this.#retryMillis)
    this.#retryTimer.unref()
    this.#retryMillis = Math.min(2 * this.#retryMillis, RETRY_MAX_MILLIS)
  }

  #fallBackToAutoCheckpoint(): void {
    this.#thread = undefined
    this.#isStopped = true
    // If this fails, the next commit reports the error.
    tryOr(() => this.#file.enableAutoCheckpoint(), undefined)
  }
}
