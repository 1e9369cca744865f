/**
 * Decides when a queue of new requests serves its newest entries (decision 75). Under a lasting overload, the oldest would each
 * start just as its caller leaves. But overtaking multiplies their wait, so it must not begin while all would be in time.
 *
 * Owner: the queue.
 *
 * 1. A queue that is not standing is served in order.
 * 2. In a standing queue, each caller that leaves gives the newest one round of turns.
 * 3. While the oldest entry is late, all rounds go to the newest, because a caller can leave without interrupting its request.
 * 4. The last turn of each round goes to the oldest entry, so none starves.
 */

/** A queue is standing once its oldest entry has waited for this long. */
export const STANDING_MILLIS = 500

/** A request is late after the time at which a call with the default timeout is rejected. */
export const LATE_MILLIS = 2_500

const ROUND_TURNS = 16

export class NewestFirst {
  /** The turns that remain of all rounds. */
  #turns = 0

  /** Records that the caller of a request that had to wait has left, before or after the request's start. */
  recordLeaving(): void {
    this.#turns += ROUND_TURNS
  }

  /** Takes one turn, and returns whether it goes to the newest entry. `oldestMillis` is the wait of the oldest so far. */
  isTurnOfNewest(oldestMillis: number): boolean {
    if (oldestMillis <= STANDING_MILLIS) this.#turns = 0
    else if (oldestMillis > LATE_MILLIS) this.#turns ||= ROUND_TURNS
    if (this.#turns === 0) return false
    this.#turns--
    return this.#turns % ROUND_TURNS !== 0
  }
}
