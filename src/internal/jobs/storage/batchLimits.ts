/** Size limits for bulk work on jobs, which is split into one transaction per batch. */

import * as Cause from "effect/Cause"
import * as Schedule from "effect/Schedule"
import type { BackendError } from "../../../BackendError.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { isCausedByTransaction } from "../../transaction/failures.ts"

/** Maximum number of jobs that one transaction renews, checks, completes, releases or removes. */
export const MAX_BATCH_JOBS = 500

/** Maximum number of bytes that one batch writes. It is well below the transaction size limit. */
export const MAX_BATCH_BYTES = 2_000_000

/** Maximum number of jobs that one batch reads, including their parents. A transaction may last only five seconds. */
export const MAX_BATCH_READS = 2_000

/** Tracks the reads and writes of a transaction that processes jobs one by one, and reports when it should stop. */
export class BatchBudget {
  #reads = 0
  readonly #tx: Attempt

  constructor(tx: Attempt) {
    this.#tx = tx
  }

  /** Counts one processed job and its parents. */
  recordJob(parentCount: number): void {
    this.#reads += 1 + parentCount
  }

  get isExhausted(): boolean {
    return this.#reads >= MAX_BATCH_READS || this.#tx.size > MAX_BATCH_BYTES
  }
}

/**
 * Number of successful batches after which a reduced batch size doubles. Growing slowly keeps it rare that a batch is
 * too large and fails again.
 */
const SUCCESSES_PER_DOUBLING = 4

/** Returns whether a batch would fail again on a healthy store, or the store is closed. */
export const isPermanentFailure = (cause: Cause.Cause<BackendError>): boolean => {
  const error = cause.reasons.find(Cause.isFailReason)?.error
  return error === undefined || isCausedByTransaction(error) || error.reason._tag === "Closed"
}

/** A batch size that halves after a failure and grows again while batches succeed. */
export class AdaptiveBatchSize {
  jobs = MAX_BATCH_JOBS
  /** Number of successful batches since the last failure. */
  #successes = 0

  recordSuccess(): void {
    this.#successes++
    if (this.#successes % SUCCESSES_PER_DOUBLING === 0) this.jobs = Math.min(MAX_BATCH_JOBS, this.jobs * 2)
  }

  /** Sets the size to half of `jobs`, the size of the batch that failed. */
  recordFailure(jobs: number): void {
    this.#successes = 0
    this.jobs = Math.max(1, Math.floor(jobs / 2))
  }

  /**
   * Records that a batch of the current size failed. Returns whether it was a single job that failed permanently, which
   * the caller must skip so that it does not block the others.
   */
  shouldSkipAfter(cause: Cause.Cause<BackendError>): boolean {
    const isPermanent = this.jobs === 1 && isPermanentFailure(cause)
    this.recordFailure(this.jobs)
    return isPermanent
  }

  /**
   * Restores the maximum size. Call this method once the backlog is empty, because the jobs that made a batch fail are
   * then gone.
   */
  reset(): void {
    this.jobs = MAX_BATCH_JOBS
  }
}

/** The delay after a failed batch. It is constant, because finding one bad job takes several failures in a row. */
export const BATCH_RETRY = Schedule.spaced("250 millis")
