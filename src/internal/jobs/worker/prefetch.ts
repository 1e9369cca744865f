/**
 * How many jobs a worker takes before it has a free handler for them, and how long they may wait in its hand: where
 * handlers end faster than a transaction commits, nobody should wait for the next commit; everywhere else a job in hand
 * is one that no other process can have.
 *
 * Owner: one a worker.
 *
 * 1. Nothing is taken ahead before handlers were seen to end faster than a commit, and nothing more once one did not.
 * 2. What waits in hand longer than a commit takes goes back: a long handler before it was not foreseen.
 */
import type { LeasedJob } from "./leases.ts"

/** Jobs that are taken ahead of a free handler at the most. */
const MAX_PREFETCH = 64

/** What waits in hand is not handed back before so long, however fast commits are: timers are no more exact. */
const MIN_PREFETCH_TIMEOUT_MILLIS = 5

export class PrefetchController {
  /** So many jobs may be taken beyond the free handlers. */
  count = 0
  readonly #limit: number
  #commitMillis = 0
  /** The longest run that ended since the last turn. */
  #longestRunMillis = 0

  constructor(limit: number) {
    this.#limit = Math.min(limit, MAX_PREFETCH)
  }

  /** A handler has ended. */
  recordRun(millis: number): void {
    this.#longestRunMillis = Math.max(this.#longestRunMillis, millis)
  }

  /** A turn has committed. `isShort`: handlers had to wait for it, though there was enough to take. */
  recordCommit(millis: number, iteration: { readonly wasStarved: boolean; readonly hasBacklog: boolean }): void {
    this.#commitMillis = millis
    if (this.#longestRunMillis > millis) this.count = 0
    else if (iteration.hasBacklog) this.count = Math.floor(this.count / 2)
    else if (iteration.wasStarved) this.count = Math.min(this.#limit, Math.max(1, this.count * 2))
    this.#longestRunMillis = 0
  }

  /** Takes those out of the waiting ones that have waited for too long (2). */
  removeOverdue(prefetched: Array<LeasedJob>, nowMillis: number): ReadonlyArray<LeasedJob> {
    const overdue = prefetched.filter(({ claimedAtMillis }) => claimedAtMillis + this.#timeoutMillis <= nowMillis)
    if (overdue.length === 0) return overdue
    this.count = 0
    const rest = prefetched.filter((leased) => !overdue.includes(leased))
    prefetched.splice(0, prefetched.length, ...rest)
    return overdue
  }

  /** How long the first of the waiting ones may still wait; `Infinity` when none waits. */
  millisUntilOverdue(prefetched: ReadonlyArray<LeasedJob>, nowMillis: number): number {
    let earliest = Infinity
    for (const { claimedAtMillis } of prefetched) earliest = Math.min(earliest, claimedAtMillis + this.#timeoutMillis)
    return Math.max(0, earliest - nowMillis)
  }

  get #timeoutMillis(): number {
    return Math.max(MIN_PREFETCH_TIMEOUT_MILLIS, this.#commitMillis)
  }
}
