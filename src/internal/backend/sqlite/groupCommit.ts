/**
 * When accepted commits are flushed: late enough that those which come together share a sync, and no later.
 *
 * Owner: `store.ts`, one a store.
 *
 * 1. A flush waits until the event loop went round, and longer while that is worth it (see `walSync.ts`).
 * 2. Where syncs are short and `ALONE_IN_ROW` commits have waited for nobody, the next ones are flushed before the loop goes on.
 *    That ends after `ALONE_MILLIS`: then one waits again, so that timers and sockets have their turn, and company is noticed.
 *    It ends after `ALONE_FLUSHES` too: under fake timers the clock stands, or goes back.
 */
import type { WalSync } from "./walSync.ts"

/** A program with several callers seldom has so many. */
export const SINGLE_WRITER_STREAK = 8

/** Timers are no finer. */
export const EAGER_WINDOW_MILLIS = 1

/** More than fit into that time. */
export const MAX_EAGER_FLUSHES = 64

/** What is gathered for. */
export interface GroupCommitHooks {
  /** How many commits wait. */
  readonly pending: () => number
  readonly flush: () => void
  /** Flushes when what runs now has ended, before the event loop goes on. */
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

  /** The first commit of a group has come: one flush follows. */
  start(): void {
    const now = performance.now()
    const isSingleWriter = this.#singleCommitStreak >= SINGLE_WRITER_STREAK && now - this.#lastFlushMillis < EAGER_WINDOW_MILLIS
    if (isSingleWriter && this.#syncTiming.isFast && this.#eagerFlushesLeft-- > 0) this.#hooks.flushInMicrotask() // (2)
    else this.#wait(now)
  }

  #wait(sinceMillis: number): void {
    const pendingBefore = this.#hooks.pending()
    setImmediate(() => {
      const pending = this.#hooks.pending()
      if (this.#syncTiming.shouldDelay(sinceMillis, pending > pendingBefore)) return this.#wait(sinceMillis) // (1)
      this.#singleCommitStreak = pending === 1 ? this.#singleCommitStreak + 1 : 0
      this.#lastFlushMillis = performance.now()
      this.#eagerFlushesLeft = MAX_EAGER_FLUSHES
      this.#hooks.flush()
    })
  }
}
