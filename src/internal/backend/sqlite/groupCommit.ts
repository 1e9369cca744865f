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
import type { Syncing } from "./walSync.ts"

/** A program with several callers seldom has so many. */
export const ALONE_IN_ROW = 8

/** Timers are no finer. */
export const ALONE_MILLIS = 1

/** More than fit into that time. */
export const ALONE_FLUSHES = 64

/** What is gathered for. */
export interface Owner {
  /** How many commits wait. */
  readonly pending: () => number
  readonly flush: () => void
  /** Flushes when what runs now has ended, before the event loop goes on. */
  readonly flushSoon: () => void
}

type Syncs = Pick<Syncing, "isShort" | "isWorthWaiting">

export class Gathering {
  readonly #syncs: Syncs
  readonly #owner: Owner
  #aloneInRow = 0
  #flushedMillis = 0
  #flushesLeft = 0

  constructor(syncs: Syncs, owner: Owner) {
    this.#syncs = syncs
    this.#owner = owner
  }

  /** The first commit of a group has come: one flush follows. */
  start(): void {
    const now = performance.now()
    const isAlone = this.#aloneInRow >= ALONE_IN_ROW && now - this.#flushedMillis < ALONE_MILLIS
    if (isAlone && this.#syncs.isShort && this.#flushesLeft-- > 0) this.#owner.flushSoon() // (2)
    else this.#wait(now)
  }

  #wait(sinceMillis: number): void {
    const before = this.#owner.pending()
    setImmediate(() => {
      const pending = this.#owner.pending()
      if (this.#syncs.isWorthWaiting(sinceMillis, pending > before)) return this.#wait(sinceMillis) // (1)
      this.#aloneInRow = pending === 1 ? this.#aloneInRow + 1 : 0
      this.#flushedMillis = performance.now()
      this.#flushesLeft = ALONE_FLUSHES
      this.#owner.flush()
    })
  }
}
