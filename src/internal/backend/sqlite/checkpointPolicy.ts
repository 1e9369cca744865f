/**
 * Keeps the log of a file short: copies it into the database when it is long, and has it begun anew, on another thread (see
 * `checkpointer.ts`). A reader that holds a snapshot keeps SQLite from that, and then the log grows with each commit.
 *
 * Owner: `store.ts`. Nothing runs while the log is short.
 *
 * 1. Most of a log is copied while commits go on. They wait only for the rest, and for the log to be begun anew, which cuts
 *    one that was too long (`journal_size_limit`).
 * 2. What could not be done is tried again from a timer, as long as the log is long; the pauses between the tries double.
 * 3. Readers that take turns would keep a log for ever. So when it is far too long, commits wait for a moment: readers that
 *    come meanwhile need nothing of it, once all of it is in the database, and those before them end.
 * 4. Where there is no such thread, or there can be none, SQLite copies the log in commits.
 */
import { Checkpointer, isSyncFailure, type CheckpointResult } from "./checkpointer.ts"
import { WAL_SIZE_LIMIT_BYTES, type SqliteFile } from "./database.ts"

/** While commits go on a little is always left; more means that a reader holds a snapshot. */
const MAX_REMAINING_FRAMES = 1_000

/** How long commits wait at the most for whoever happens to read or write, beside the syncs. */
const RESTART_TIMEOUT_MILLIS = 10

/** So often the length is looked up, which costs two reads of the log, while the file is short. */
const COMMITS_PER_SIZE_CHECK = 16

const RETRY_INITIAL_MILLIS = 100
const RETRY_MAX_MILLIS = 10_000

/** From this length on commits wait for readers (3). */
const FORCE_THRESHOLD_BYTES = 67_108_864

/** How long; as a short backup reads, and less than a caller notices. */
const FORCE_TIMEOUT_MILLIS = 500

const FORCE_RETRY_INITIAL_MILLIS = 10_000
const FORCE_RETRY_MAX_MILLIS = 600_000

/** What the store does about the log. */
export interface CheckpointHooks {
  /** Commits may go on. */
  readonly onUnblocked: () => void
  /** The log was begun anew by a commit that changed nothing. */
  readonly onWalRestarted: () => void
  /** A sync failed. */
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

  /** Whether commits must wait, until `released` is called (1, 3). */
  get isBlockingCommits(): boolean {
    return this.#isBlockingCommits
  }

  /** Whether no other thread has the file open. */
  get isThreadStopped(): boolean {
    return !this.#isRunning && this.#thread === undefined
  }

  /** Looks after a log that is too long. */
  checkpointIfNeeded(): void {
    if (this.#isRunning || this.#isStopped || !this.#file.defersSync) return
    if (this.#file.walBytes >= FORCE_THRESHOLD_BYTES && performance.now() >= this.#nextForceAt) this.#start(true)
    else if (this.#retryTimer === undefined && this.#needsCheckpoint) this.#start(false)
  }

  get #needsCheckpoint(): boolean {
    if (this.#file.walBytes > WAL_SIZE_LIMIT_BYTES) return true
    return this.#commits++ % COMMITS_PER_SIZE_CHECK === 0 && this.#file.needsCheckpoint
  }

  /** Ends the thread, when it has done what it does; calls back then. Another one is started at the next need. */
  stopThread(onStopped: () => void): void {
    if (this.#isRunning) return void this.#idleCallbacks.push(() => this.stopThread(onStopped))
    const thread = this.#thread
    this.#thread = undefined
    if (thread === undefined) onStopped()
    else thread.stop(onStopped)
  }

  stop(): void {
    this.#isStopped = true
    clearTimeout(this.#retryTimer)
  }

  #start(isForced: boolean): void {
    clearTimeout(this.#retryTimer)
    this.#retryTimer = undefined
    this.#isRunning = true
    this.#isBlockingCommits = isForced
    try {
      this.#thread ??= new Checkpointer(this.#file.filename, this.#file.identity, WAL_SIZE_LIMIT_BYTES)
      this.#thread.run({ _tag: "Copy" }, (result) => {
        const hasFailed = result === undefined || result.error !== undefined
        if (hasFailed || (!isForced && result.remainingFrames > MAX_REMAINING_FRAMES)) return this.#finish(result, isForced)
        this.#isBlockingCommits = true
        const waitMillis = isForced ? FORCE_TIMEOUT_MILLIS : RESTART_TIMEOUT_MILLIS
        this.#thread!.run({ _tag: "Restart", waitMillis }, (restartResult) => this.#finish(restartResult, isForced))
      })
    } catch {
      this.#finish(undefined, isForced)
    }
  }

  #finish(result: CheckpointResult | undefined, wasForced: boolean): void {
    this.#isRunning = this.#isBlockingCommits = false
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
    this.#hooks.onWalRestarted()
  }

  #refreshWalSize(): void {
    try {
      this.#file.checkIdentity(0)
    } catch {
      // the next commit meets what is wrong
    }
  }

  #scheduleRetry(wasForced: boolean): void {
    if (wasForced) {
      this.#nextForceAt = performance.now() + this.#forceRetryMillis
      this.#forceRetryMillis = Math.min(2 * this.#forceRetryMillis, FORCE_RETRY_MAX_MILLIS)
    }
    if (this.#isStopped) return
    this.#retryTimer = setTimeout(() => {
      this.#retryTimer = undefined
      this.#commits = 0
      this.#refreshWalSize()
      this.checkpointIfNeeded()
    }, this.#retryMillis)
    this.#retryTimer.unref()
    this.#retryMillis = Math.min(2 * this.#retryMillis, RETRY_MAX_MILLIS)
  }

  #fallBackToAutoCheckpoint(): void {
    this.#thread = undefined
    this.#isStopped = true
    try {
      this.#file.enableAutoCheckpoint()
    } catch {
      // the next commit meets what is wrong
    }
  }
}
