/**
 * Decides when pending commits are flushed. The window stays open just long enough for concurrent commits to share a
 * sync.
 *
 * Owner: `store.ts`, one instance per store.
 *
 * 1. A flush waits for one event loop iteration, and longer while more commits are expected (see `walSync.ts`).
 * 2. If syncs are fast and `SINGLE_WRITER_STREAK` consecutive groups contained only one commit, later commits are
 *    flushed eagerly, in a microtask. After `EAGER_WINDOW_MILLIS`, one commit waits for the event loop again, so that
 *    timers and sockets can run and concurrent writers are detected. Eager flushing also stops after
 *    `MAX_EAGER_FLUSHES`, because under fake timers the clock can stop or move backwards.
 */
import type { WalSync } from "./walSync.ts"

/**
 * Number of consecutive single-commit groups after which flushes are eager: they run in a microtask, without waiting
 * for more commits. Concurrent callers rarely produce such a streak.
 */
export const SINGLE_WRITER_STREAK = 8

/** Maximum duration of a run of eager flushes. It equals the resolution of timers. */
export const EAGER_WINDOW_MILLIS = 1

/**
 * Maximum number of consecutive eager flushes. Under a real clock, `EAGER_WINDOW_MILLIS` ends the run before this limit
 * is reached.
 */
export const MAX_EAGER_FLUSHES = 64

/** Callbacks to the store. */
export interface GroupCommitHooks {
  /** Returns the number of pending commits. */
  readonly pending: () => number
  readonly flush: () => void
  /** Flushes in a microtask, before the event loop continues. */
  readonly flushInMicrotask: () => void
}

type SyncTiming = Pick<WalSync, "isFast" | "shouldDelay">

export class GroupCommitWindow {
  readonly #syncTiming: SyncTiming
  readonly #hooks: GroupCommitHooks
  #singleCommitStreak = 0
  #lastFlushMillis = 0
  #eagerFlushesLeft = 0

  constructor(syncTiming: SyncTiming, hooks: GroupCommitHooks) {
    this.#syncTiming = syncTiming
    this.#hooks = hooks
  }

  /** Opens the window for the first commit of a group. Exactly one flush follows. */
  start(): void {
    const now = performance.now()
    const isSingleWriter = this.#singleCommitStreak >= SINGLE_WRITER_STREAK &&
      now - this.#lastFlushMillis < EAGER_WINDOW_MILLIS
    if (isSingleWriter && this.#syncTiming.isFast && this.#eagerFlushesLeft-- > 0) this.#hooks.flushInMicrotask() // invariant 2
    else this.#wait(now)
  }

  #wait(sinceMillis: number): void {
    const pendingBefore = this.#hooks.pending()
    setImmediate(() => {
      const pending = this.#hooks.pending()
      if (this.#syncTiming.shouldDelay(sinceMillis, pending > pendingBefore)) return this.#wait(sinceMillis) // invariant 1
      this.#singleCommitStreak = pending === 1 ? this.#singleCommitStreak + 1 : 0
      this.#lastFlushMillis = performance.now()
      this.#eagerFlushesLeft = MAX_EAGER_FLUSHES
      this.#hooks.flush()
    })
  }
}
