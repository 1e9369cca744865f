/**
 * Decides whether a queue of requests serves its oldest or its newest entry next (decision 75). Under a lasting
 * overload, serving in order would start each request just as its caller times out, so none would succeed. But serving
 * the newest first makes the others wait much longer, so it must not begin while all would be in time. The evidence of
 * an overload is therefore that callers leave, which means that they stop waiting.
 *
 * Owner: the queue.
 *
 * 1. While the oldest entry has waited for at most `STANDING_MILLIS`, the queue is served in order.
 * 2. Beyond that, two entries are served newest first for each caller that leaves. Each of them delays the oldest, so a
 *    higher number would make more callers leave.
 * 3. Once the oldest entry has waited for ten seconds, the newest always goes first, because a caller can leave without
 *    interrupting its request.
 * 4. Every 16th time that the newest would go first, the oldest does instead, so none starves.
 */

/** If its oldest entry has waited for longer than this, a queue has a lasting backlog (it is _standing_). */
export const STANDING_MILLIS = 500

/**
 * The wait after which a caller has probably left. It exceeds usual timeouts, so that a short stall reorders nothing:
 * after one of 3 seconds, callers with a timeout of 5 seconds can all still be served in order.
 */
const PRESUMED_GONE_MILLIS = 10_000

const OVERTAKES_PER_LEAVING = 2

/** The oldest entry is served once in each round (invariant 4). */
const OVERTAKES_PER_ROUND = 16

export class NewestFirst {
  /** How many more entries are served newest first, because of the callers that have left. */
  #overtakesLeft = 0
  #positionInRound = 0

  /** Records that the caller of a request that had to wait has left, before or after the request's start. */
  recordLeaving(): void {
    this.#overtakesLeft += OVERTAKES_PER_LEAVING
  }

  /**
   * Returns whether to serve the newest entry now. Call it once per entry served, with the oldest entry's wait so far.
   */
  picksNewest(oldestMillis: number): boolean {
    if (oldestMillis <= STANDING_MILLIS) this.#overtakesLeft = 0
    if (this.#overtakesLeft > 0) this.#overtakesLeft--
    else if (oldestMillis <= PRESUMED_GONE_MILLIS) return false
    this.#positionInRound = (this.#positionInRound + 1) % OVERTAKES_PER_ROUND
    return this.#positionInRound !== 0
  }
}
