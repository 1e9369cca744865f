/**
 * How much of a long piece of work one transaction does: so many jobs, and so many bytes.
 */

import type { Attempt } from "../../transaction/attempt.ts"

/** Jobs that one transaction renews, checks, settles, gives back or removes. */
export const MAX_BATCH_JOBS = 500

/** What it writes, in bytes: far from the limit of a transaction. */
export const MAX_BATCH_BYTES = 2_000_000

/** Jobs that it reads, those included that others of them wait for: it has five seconds. */
export const MAX_BATCH_READS = 2_000

/** Whether a transaction that does something to jobs one after another has done its share. */
export class BatchBudget {
  #reads = 0
  readonly #tx: Attempt

  constructor(tx: Attempt) {
    this.#tx = tx
  }

  /** Something was done to a job that waits, or waited, for so many. */
  recordJob(parentCount: number): void {
    this.#reads += 1 + parentCount
  }

  get isExhausted(): boolean {
    return this.#reads >= MAX_BATCH_READS || this.#tx.size > MAX_BATCH_BYTES
  }
}

/** What was made smaller is doubled after so many good parts: of those that are too large most are not tried. */
const SUCCESSES_PER_DOUBLING = 4

/** So many jobs the next part has: fewer after one that failed, more again while they succeed. */
export class AdaptiveBatchSize {
  jobs = MAX_BATCH_JOBS
  /** Parts that succeeded since one failed. */
  #successes = 0

  recordSuccess(): void {
    this.#successes++
    if (this.#successes % SUCCESSES_PER_DOUBLING === 0) this.jobs = Math.min(MAX_BATCH_JOBS, this.jobs * 2)
  }

  /** One with so many jobs failed. */
  recordFailure(jobs: number): void {
    this.#successes = 0
    this.jobs = Math.max(1, Math.floor(jobs / 2))
  }

  /** Nothing is left of what failed. */
  reset(): void {
    this.jobs = MAX_BATCH_JOBS
  }
}
