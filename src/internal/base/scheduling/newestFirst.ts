/**
 * Decides when a queue of new requests serves its newest entries (decision 75). Under a lasting overload, the oldest would each
 * start just as its caller leaves. But overtaking multiplies their wait, so it must not begin while all would be in time.
 *
 * Owner: the queue.
 *
 * 1. A queue that is not standing is served in order.
 * 2. In a standing queue, each caller that leaves gives the newest two turns. The oldest wait longer for each such turn, so more
 *    turns would make more callers leave.
 * 3. Once the oldest entry has waited for ten seconds, the newest get all turns, because a caller can leave without
 *    interrupting its request.
 * 4. Every 16th turn of the newest goes to the oldest entry instead, so none starves.
 */

/** A queue is standing once its oldest entry has waited for this long. */
export const STANDING_MILLIS = 500

/** Longer than usual timeouts. After the store has stalled for 3 seconds, callers who stay for 5 are all in time in order. */
const PRESUMED_GONE_MILLIS = 10_000

const TURNS_PER_LEAVING = 2

const ROUND_TURNS = 16

export class NewestFirst {
  /** The turns that the newest still get for the callers that have left. */
  #turns = 0
  #positionInRound = 0

  /** Records that the caller of a request that had to wait has left, before or after the request's start. */
  recordLeaving(): void {
    this.#turns += TURNS_PER_LEAVING
  }

  /** Takes one turn, and returns whether it goes to the newest entry. `oldestMillis` is the wait of the oldest so far. */
  isTurnOfNewest(oldestMillis: number): boolean {
    if (oldestMillis <= STANDING_MILLIS) this.#turns = 0
    if (this.#turns > 0) this.#turns--
    else if (oldestMillis <= PRESUMED_GONE_MILLIS) return false
    this.#positionInRound = (this.#positionInRound + 1) % ROUND_TURNS
    return this.#positionInRound !== 0
  }
}
