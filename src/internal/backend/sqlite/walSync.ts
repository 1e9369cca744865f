/**
 * Syncs of the log, on a thread of Node's pool: SQLite writes commits without one, and whoever tells of a commit waits for
 * it here.
 *
 * Owner: `store.ts`, one a store.
 *
 * 1. One sync runs at a time. It covers what was in the log when it began; who comes for something later waits for the next
 *    one.
 * 2. Commits that come one after another share a sync: while there are more to come (`isWorthWaiting`), neither the flush nor
 *    the sync begins, but they are put off for no longer than `PATIENCE_SYNCS` times what the last sync took.
 * 3. After a sync that failed nobody knows what is on the disk, and asking again would not tell: the system says so once. All
 *    who wait fail, whoever comes later fails, and nothing is synced any more.
 * 4. Who waited is told in the order in which he came, in slices of `TELL_MILLIS`, between which the event loop goes round:
 *    who is told runs at once, and often has the next commit to make.
 * 5. Where a sync takes less than the way to another thread and back, it is done on this one: while the mean of about the
 *    last `MEAN_SYNCS` is no more than `SHORT_MILLIS`. One that takes `LONG_MILLIS` ends that, and many short ones must follow.
 */
import type { BackendError } from "../../../BackendError.ts"

/** What waits for a sync. */
type Waiter = (failure: BackendError | undefined) => void

/** Well below what anybody notices, and many times what telling one takes. */
const NOTIFY_SLICE_MILLIS = 1

/** Two half-empty syncs cost more than one that begins later, until it begins later by one. */
const DELAY_FACTOR = 3

/** A flush costs as much as some commits, however fast the disk is. */
const MIN_DELAY_MILLIS = 10

/** No disk is so slow that callers should notice. */
const MAX_DELAY_MILLIS = 50

/** Less than one handler takes, and some times what it takes to wake a thread. */
const FAST_SYNC_MILLIS = 0.5
const MEAN_WINDOW_SYNCS = 8

/** What a common disk takes, and timers would notice. */
const SLOW_SYNC_MILLIS = 3

/** A sync that runs, or has run. */
interface ActiveSync {
  readonly version: number
  readonly waiters: Array<Waiter>
}

/** What a syncing does with the file. */
export interface WalSyncHooks {
  /** Starts a sync of the log on another thread. */
  readonly sync: (done: (failure: Error | null) => void) => void
  /** Syncs the log on this one, or throws. */
  readonly syncBlocking: () => void
  /** The version up to which the log was written, as far as this process saw. */
  readonly latestVersion: () => number
  /** A sync ended that began when `seen` was this: gives what must be told instead of success. */
  readonly onSynced: (version: number) => BackendError | undefined
  /** The first sync failed: gives what everything fails with. */
  readonly onFailed: (failure: unknown) => BackendError
}

export class WalSync {
  readonly #hooks: WalSyncHooks
  /** Who is served by the sync that runs, and up to which version. */
  #active: ActiveSync | undefined
  /** Who is served by the next one. */
  #nextWaiters: Array<Waiter> = []
  /** Who is told what, first things first (4). */
  readonly #notifyQueue: Array<{ readonly waiters: ReadonlyArray<Waiter>; readonly failure: BackendError | undefined }> = []
  #notifyIndex = 0
  #isScheduled = false
  #delayLimitMillis = 0
  #meanMillis = SLOW_SYNC_MILLIS
  #failure: BackendError | undefined
  #idleCallbacks: Array<() => void> = []

  constructor(hooks: WalSyncHooks) {
    this.#hooks = hooks
  }

  /** Whether a sync has failed (3). */
  get hasFailed(): boolean {
    return this.#failure !== undefined
  }

  /** Whether syncs are done on this thread (5). */
  get isFast(): boolean {
    return this.#meanMillis <= FAST_SYNC_MILLIS
  }

  /** Calls back, all of them, when what was written up to a version is on the disk, or never will be known to be. */
  wait(version: number, waiters: ReadonlyArray<Waiter>): void {
    if (this.#failure !== undefined) return this.#notify(waiters, this.#failure)
    const isCovered = this.#active !== undefined && version <= this.#active.version
    for (const waiter of waiters) (isCovered ? this.#active!.waiters : this.#nextWaiters).push(waiter)
    this.#schedule()
  }

  /** Something failed that leaves nobody knowing what is on the disk (3). */
  fail(failure: unknown): void {
    if (this.#failure !== undefined) return
    const error = this.#failure = this.#hooks.onFailed(failure)
    const waiters = [...this.#active?.waiters.splice(0) ?? [], ...this.#nextWaiters.splice(0)]
    this.#notify(waiters, error)
  }

  get isIdle(): boolean {
    return this.#active === undefined && this.#nextWaiters.length === 0 && this.#notifyQueue.length === 0
  }

  /** Calls back when nothing waits. */
  onIdle(callback: () => void): void {
    this.#idleCallbacks.push(callback)
    this.#notifyIdle()
  }

  /** Whether what has waited since then does well to wait for more: some just came, or who was told makes some (2). */
  shouldDelay(sinceMillis: number, hasNewCommits: boolean): boolean {
    return (hasNewCommits || this.#notifyQueue.length > 0) && performance.now() - sinceMillis < this.#delayLimitMillis
  }

  /** Begins a sync, if none runs, as soon as it is not worth waiting any more. */
  #schedule(since = performance.now()): void {
    if (this.#isScheduled || this.#active !== undefined || this.#nextWaiters.length === 0) return
    if (!this.shouldDelay(since, false)) return this.#start()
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
    this.#meanMillis = millis >= SLOW_SYNC_MILLIS ? SLOW_SYNC_MILLIS : this.#meanMillis + (millis - this.#meanMillis) / MEAN_WINDOW_SYNCS
    this.#delayLimitMillis = Math.min(MAX_DELAY_MILLIS, Math.max(MIN_DELAY_MILLIS, DELAY_FACTOR * millis))
  }

  #finish(active: ActiveSync, failure: unknown): void {
    if (failure !== null) this.fail(failure)
    this.#active = undefined
    this.#notify(active.waiters, this.#failure ?? this.#hooks.onSynced(active.version))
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
        if (performance.now() > deadline) return void setImmediate(() => this.#notifySlice())
        first.waiters[this.#notifyIndex++]!(first.failure)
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
