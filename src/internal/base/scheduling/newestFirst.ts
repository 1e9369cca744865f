/**
 * Decides when a queue of new requests serves its newest entries (decision 75). Under a lasting overload, the oldest
 * would each start just as its caller leaves. But overtaking multiplies their wait, so it must not begin while all
 * would be in time.
 *
 * A _pick_ is the queue's choice of its next entry. A caller _leaves_ when it stops waiting, as at a timeout. A queue
 * is _standing_ once its oldest entry has waited for `STANDING_MILLIS`.
 *
 * Owner: the queue.
 *
 * 1. A queue that is not standing is served in order.
 * 2. In a standing queue, each caller that leaves gives the newest two picks. The oldest wait longer for each such
 *    pick, so more picks would make more callers leave.
 * 3. Once the oldest entry has waited for ten seconds, the newest get all picks, because a caller can leave without
 *    interrupting its request.
 * 4. Every 16th pick of the newest goes to the oldest entry instead, so none starves.
 */

/** A queue is standing once its oldest entry has waited for this long. */
export const STANDING_MILLIS = 500

/**
 * The wait after which a caller has probably left. It exceeds usual timeouts, so that a short stall reorders nothing:
 * after one of 3 seconds, callers with a timeout of 5 seconds can all still be served in order.
 */
const PRESUMED_GONE_MILLIS = 10_000

const PICKS_PER_LEAVING = 2

const ROUND_PICKS = 16

export class NewestFirst {
  /** The picks that the newest still get for the callers that have left. */
  #picks = 0
  #positionInRound = 0

  /** Records that the caller of a request that had to wait has left, before or after the request's start. */
  recordLeaving(): void {
    this.#picks += PICKS_PER_LEAVING
  }

  /** Counts one pick, and returns whether it serves the newest entry. `oldestMillis` is the wait of the oldest so far. */
  picksNewest(oldestMillis: number): boolean {
    if (oldestMillis <= STANDING_MILLIS) this.#picks = 0
    if (this.#picks > 0) this.#picks--
    else if (oldestMillis <= PRESUMED_GONE_MILLIS) return false
    this.#positionInRound = (this.#positionInRound + 1) % ROUND_PICKS
    return this.#positionInRound !== 0
  }
}
