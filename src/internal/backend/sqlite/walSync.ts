/**
 * Schedules WAL syncs on Node's thread pool. SQLite writes commits without syncing, and transactions wait here until
 * the versions that they wrote or read are durable.
 *
 * A sync on the main thread would block the event loop, so it runs there only while the disk is very fast. A _flush_ is
 * the store's write of a group of commits to the WAL. If a flush follows the start of a sync, that sync must not
 * acknowledge it: a power loss could then undo a commit whose caller has seen it succeed.
 *
 * Owner: `store.ts`, one instance per store.
 *
 * 1. One sync runs at a time. It covers the contents of the WAL at its start. A waiter for a later version waits for
 *    the next sync.
 * 2. Commits that arrive close together share a sync. The flush and the sync are delayed while more commits are
 *    expected (`shouldDelay`), for a limited time.
 * 3. After a failed sync the on-disk state is unknown. Retrying would not help, because the kernel reports the error
 *    only once. All current and future waiters fail, and no further sync runs.
 * 4. Waiters are notified in arrival order, in slices of `NOTIFY_SLICE_MILLIS` with an event loop iteration between
 *    slices. A notified waiter runs synchronously and often starts its next commit.
 */
import type { BackendError } from "../../../BackendError.ts"

/** A callback that waits for a sync. */
type Waiter = (failure: BackendError | undefined) => void

/** Time slice for notifying waiters. It causes no noticeable latency and is enough for many waiters. */
const NOTIFY_SLICE_MILLIS = 1

/**
 * Maximum time for which a flush or sync waits for more commits, as a multiple of the last sync's duration. A short
 * wait is cheaper than a second sync.
 */
const DELAY_FACTOR = 3

/** Lower bound of that maximum wait. Even on a fast disk, a flush costs as much as several commits. */
const MIN_DELAY_MILLIS = 10

/** Upper bound of that maximum wait, so that callers do not notice it even on a slow disk. */
const MAX_DELAY_MILLIS = 50

/**
 * Mean sync duration up to which syncs run on the calling thread. It is shorter than a handler run, and only a few
 * times the cost of waking a thread.
 */
const FAST_SYNC_MILLIS = 0.5
const MEAN_WINDOW_SYNCS = 8

/**
 * Duration from which a sync counts as slow. It is typical of ordinary disks and would noticeably delay timers, so one
 * slow sync moves the syncs back to the thread pool until many fast ones have followed.
 */
const SLOW_SYNC_MILLIS = 3

/** A sync in progress, with the version that it covers. */
interface ActiveSync {
  readonly version: number
  readonly waiters: Array<Waiter>
}

/** Callbacks to the store. */
export interface WalSyncHooks {
  /** Starts a WAL sync on the thread pool. */
  readonly sync: (done: (failure: Error | null) => void) => void
  /** Syncs the WAL on the calling thread. Throws on failure. */
  readonly syncBlocking: () => void
  /** Returns the newest version that this process has seen in the WAL. */
  readonly latestVersion: () => number
  /**
   * Called after a successful sync that covered `version`. A returned error is passed to the waiters instead of
   * success.
   */
  readonly onSynced: (version: number) => BackendError | undefined
  /** Called on the first sync failure. Returns the error for all later operations. */
  readonly onFailed: (failure: unknown) => BackendError
}

export class WalSync {
  readonly #hooks: WalSyncHooks
  #active: ActiveSync | undefined
  /** Waiters for the next sync. */
  #nextWaiters: Array<Waiter> = []
  /** FIFO of waiters to notify, with their results. */
  readonly #notifyQueue: Array<
    { readonly waiters: ReadonlyArray<Waiter>; readonly failure: BackendError | undefined }
  > = []
  #notifyIndex = 0
  #isScheduled = false
  #delayLimitMillis = 0
  #meanMillis = SLOW_SYNC_MILLIS
  #failure: BackendError | undefined
  #idleCallbacks: Array<() => void> = []

  constructor(hooks: WalSyncHooks) {
    this.#hooks = hooks
  }

  /** Whether a sync has failed. */
  get hasFailed(): boolean {
    return this.#failure !== undefined
  }

  /** Whether syncs run on the calling thread. */
  get isFast(): boolean {
    return this.#meanMillis <= FAST_SYNC_MILLIS
  }

  /** Calls every waiter once `version` is durable, or with an error if a sync fails. */
  wait(version: number, waiters: ReadonlyArray<Waiter>): void {
    if (this.#failure !== undefined) return this.#notify(waiters, this.#failure)
    const isCovered = this.#active !== undefined && version <= this.#active.version
    const list = isCovered ? this.#active!.waiters : this.#nextWaiters
    for (const waiter of waiters) list.push(waiter)
    this.#schedule()
  }

  /** Fails all current and future waiters, because the on-disk state is unknown. */
  fail(failure: unknown): void {
    if (this.#failure !== undefined) return
    this.#failure = this.#hooks.onFailed(failure)
    const activeWaiters = this.#active?.waiters.splice(0) ?? []
    const nextWaiters = this.#nextWaiters.splice(0)
    this.#notify([...activeWaiters, ...nextWaiters], this.#failure)
  }

  get isIdle(): boolean {
    return this.#active === undefined && this.#nextWaiters.length === 0 && this.#notifyQueue.length === 0
  }

  /** Calls `callback` when no sync is running and all waiters have been notified. */
  onIdle(callback: () => void): void {
    this.#idleCallbacks.push(callback)
    this.#notifyIdle()
  }

  /**
   * Returns whether a flush or sync that has waited since `sinceMillis` should wait longer. More commits are expected
   * if some just arrived or if waiters are still being notified.
   */
  shouldDelay(sinceMillis: number, newCommits = 0): boolean {
    const expectsCommits = newCommits > 0 || this.#notifyQueue.length > 0
    return expectsCommits && performance.now() - sinceMillis < this.#delayLimitMillis
  }

  /** Starts the next sync as soon as none is running and `shouldDelay` returns false. */
  #schedule(since = performance.now()): void {
    if (this.#isScheduled || this.#active !== undefined || this.#nextWaiters.length === 0) return
    if (!this.shouldDelay(since)) return this.#start()
    this.#isScheduled = true
    setImmediate(() => {
      this.#isScheduled = false
      this.#schedule(since)
    })
  }

  #start(): void {
    const active: ActiveSync = { version: this.#hooks.latestVersion(), waiters: this.#nextWaiters }
    this.#nextWaiters = []
    this.#active = active
    const start = performance.now()
    const onDone = (failure: unknown) => {
      this.#recordDuration(performance.now() - start)
      this.#finish(active, failure)
    }
    try {
      if (!this.isFast) return this.#hooks.sync(onDone)
      this.#hooks.syncBlocking()
    } catch (failure) {
      return onDone(failure)
    }
    onDone(null)
  }

  #recordDuration(millis: number): void {
    this.#meanMillis = millis >= SLOW_SYNC_MILLIS
      ? SLOW_SYNC_MILLIS
      : this.#meanMillis + (millis - this.#meanMillis) / MEAN_WINDOW_SYNCS
    this.#delayLimitMillis = Math.min(MAX_DELAY_MILLIS, Math.max(MIN_DELAY_MILLIS, DELAY_FACTOR * millis))
  }

  #finish(active: ActiveSync, failure: unknown): void {
    if (failure !== null) this.fail(failure)
    this.#active = undefined
    const error = this.hasFailed ? this.#failure : this.#hooks.onSynced(active.version)
    this.#notify(active.waiters, error)
    this.#schedule()
  }

  #notify(waiters: ReadonlyArray<Waiter>, failure: BackendError | undefined): void {
    this.#notifyQueue.push({ waiters, failure })
    if (this.#notifyQueue.length === 1) this.#notifySlice()
  }

  #notifySlice(): void {
    const deadline = performance.now() + NOTIFY_SLICE_MILLIS
    for (let first = this.#notifyQueue[0]; first !== undefined; first = this.#notifyQueue[0]) {
      while (this.#notifyIndex < first.waiters.length) {
        if (performance.now() > deadline) {
          setImmediate(() => this.#notifySlice())
          return
        }
        const waiter = first.waiters[this.#notifyIndex]!
        this.#notifyIndex++
        waiter(first.failure)
      }
      this.#notifyIndex = 0
      this.#notifyQueue.shift()
    }
    this.#notifyIdle()
  }

  #notifyIdle(): void {
    if (!this.isIdle) return
    for (const callback of this.#idleCallbacks.splice(0)) callback()
  }
}
