/**
 * Delays the claims of a worker that has lost a claim conflict. Workers that claim at the same time read the same jobs,
 * and all but one waste their transactions. While the losers wait, the winner claims the jobs in larger batches.
 *
 * Owner: one instance per worker.
 *
 * 1. The delay is a multiple of the duration of the conflicting transaction. It roughly doubles with each conflict, up to a
 *    limit, and ends when the worker claims a job. A worker that meets no conflict is never delayed.
 * 2. The delay starts whenever the worker wants to claim, not only after the conflict. Among idle workers, the last
 *    winner therefore claims a new job alone, and the others take over if it is busy or gone.
 */

/** Maximum delay in milliseconds. */
const MAX_DELAY_MILLIS = 250

export class ClaimBackoff {
  #delayMillis = 0
  /** The monotonic time at which the current delay ends, if one has started. */
  #untilMillis: number | undefined

  /** Returns the earliest time for the next claim, and starts the delay if necessary (invariant 2). */
  nextClaimMillis(nowMillis: number): number {
    return this.#untilMillis ??= nowMillis + this.#delayMillis
  }

  /** Records a conflict of a transaction that took `millis`. `random`, from 0 to 1, separates the losers. */
  recordConflict(millis: number, random: number): void {
    this.#delayMillis = Math.min(MAX_DELAY_MILLIS, (1.5 + random) * Math.max(this.#delayMillis, millis))
    this.#untilMillis = undefined
  }

  /** Records a committed scan of the queue. */
  recordScan(claimedCount: number): void {
    if (claimedCount > 0) this.#delayMillis = 0
    this.#untilMillis = undefined
  }
}
