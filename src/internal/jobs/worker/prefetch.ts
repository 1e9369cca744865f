/**
 * Decides how many jobs a worker claims before it has a free handler for them (prefetches), and how long they may wait.
 *
 * When a handler ends, getting its next job takes up to two commits: the one in progress, and the next. This file calls
 * that time a _refill_. If a job takes 1 ms and a refill 10 ms, handlers are idle most of the time unless jobs are
 * prefetched. If jobs are slower than a refill, prefetching only withholds them from other processes.
 *
 * Owner: one controller per worker.
 *
 * 1. Prefetching starts only after `MIN_QUICK_RUNS` handlers in a row have been faster than a refill. It stops as soon
 *    as one is slower, or when no job is due, because the next jobs may be of another kind.
 * 2. A prefetched job that waits longer than a refill takes is released with all others, because a handler ahead of it
 *    is unexpectedly slow.
 * 3. No job is prefetched for its last attempt, because a crash would end it without a start (`claim/scan.ts`).
 */
import type { JobTypeModel } from "../definition/model.ts"
import { isLastAttempt } from "../definition/retry.ts"
import type { LeasedJob } from "./leases.ts"

/** Maximum number of prefetched jobs. */
const MAX_PREFETCH = 64

/**
 * Number of quick runs in a row after which prefetching starts. A wrong guess is costly: claims serve the concurrency
 * keys round-robin, so a job that is claimed and released waits for a whole further round.
 */
const MIN_QUICK_RUNS = 8

/** Minimum wait before a prefetched job is released, in milliseconds. Timers are not more precise than this. */
const MIN_PREFETCH_TIMEOUT_MILLIS = 5

/** Returns the maximum number of jobs that a worker may prefetch. */
export const prefetchLimit = (model: JobTypeModel, concurrency: number): number => {
  if (isLastAttempt(model, { attempts: 0, expiredLeases: 0 })) return 0
  // A prefetched job loses an attempt if this process crashes.
  return model.maxAttempts === Infinity ? MAX_PREFETCH : Math.min(concurrency, MAX_PREFETCH)
}

/** What one transaction of the worker's loop, which finishes jobs and claims new ones, has found. */
interface Iteration {
  /** Whether handlers have ended, and enough jobs were due to replace them. */
  readonly couldUseMore: boolean
  /** Whether the worker has asked for jobs, and none was due. */
  readonly isQueueEmpty: boolean
  /** Whether prefetched jobs are still waiting. */
  readonly hasUnstartedJobs: boolean
  /**
   * Whether the type or its keys have limits. A prefetched job would count towards them without running, and could
   * start after its key has been paused.
   */
  readonly isLimited: boolean
  /** Whether the next job must wait in the queue for a free handler. Asking for it before then would only repeat the scan. */
  readonly needsFreeHandler: boolean
}

export class PrefetchController {
  /** Number of jobs that may be claimed in addition to one per free handler. */
  count = 0
  readonly #limit: number
  #refillMillis = 0
  /** The duration of the longest handler run that ended since the worker's last iteration. */
  #longestRunMillis = 0
  /** Number of runs since the latest slow run or release. */
  #quickRuns = 0

  constructor(limit: number) {
    this.#limit = limit
  }

  /** Records the duration of a handler's run. */
  recordRun(millis: number): void {
    this.#longestRunMillis = Math.max(this.#longestRunMillis, millis)
    this.#quickRuns++
  }

  /** Adjusts `count` after a transaction of the worker, which has taken `commitMillis`. */
  recordCommit(commitMillis: number, iteration: Iteration): void {
    // Compare with the shorter of the last two refills. Against one commit that has stalled, any handler seems quick.
    if (this.#longestRunMillis > Math.min(this.#refillMillis, 2 * commitMillis)) this.#quickRuns = 0
    this.#refillMillis = 2 * commitMillis
    const isPointless = iteration.isLimited || iteration.isQueueEmpty || iteration.needsFreeHandler
    if (isPointless || this.#quickRuns < MIN_QUICK_RUNS) this.count = 0
    else if (iteration.hasUnstartedJobs) this.count = Math.floor(this.count / 2)
    else if (iteration.couldUseMore) this.count = Math.min(this.#limit, Math.max(1, this.count * 2))
    this.#longestRunMillis = 0
  }

  /** Empties `prefetched` if a job has waited too long, and returns its jobs. Any that stayed would overtake that job. */
  removeOverdue(prefetched: Array<LeasedJob>, nowMillis: number): ReadonlyArray<LeasedJob> {
    if (this.millisUntilOverdue(prefetched, nowMillis) > 0) return []
    this.count = 0
    this.#quickRuns = 0
    return prefetched.splice(0)
  }

  /** Returns the time until the first prefetched job is overdue, or `Infinity` if there is none. */
  millisUntilOverdue(prefetched: ReadonlyArray<LeasedJob>, nowMillis: number): number {
    let earliest = Infinity
    for (const { claimedAtMillis } of prefetched) earliest = Math.min(earliest, claimedAtMillis + this.#timeoutMillis)
    return Math.max(0, earliest - nowMillis)
  }

  get #timeoutMillis(): number {
    return Math.max(MIN_PREFETCH_TIMEOUT_MILLIS, this.#refillMillis)
  }
}
