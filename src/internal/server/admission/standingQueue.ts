/**
 * Tells a flood from a burst, after CoDel (Nichols and Jacobson, 2012). A long wait absorbs a burst. In a flood it admits no
 * more calls, and keeps so many in memory that collecting them takes a sixth of the process's time.
 *
 * 1. A queue is standing if it has rejected many calls in each of the last two intervals.
 * 2. That says nothing about calls with a longer timeout than those that were rejected.
 */

const INTERVAL_MILLIS = 500

/** At a lower rate, fewer than 5,000 calls with the default timeout wait in vain. */
const MANY_REJECTIONS = 1_000

export class StandingQueue {
  /** The number of the current interval, and its rejections. */
  #interval = 0
  #count = 0
  /** Number of consecutive intervals with many rejections that precede the current one. */
  #floodedIntervals = 0
  #timeoutMillis = 0

  /** Records the rejection of a call with the given timeout, at a monotonic time. */
  onRejected(timeoutMillis: number, nowMillis: number): void {
    this.#advanceTo(nowMillis)
    this.#count++
    this.#timeoutMillis = Math.max(this.#timeoutMillis, timeoutMillis)
  }

  isStandingFor(timeoutMillis: number, nowMillis: number): boolean {
    this.#advanceTo(nowMillis)
    return this.#floodedIntervals >= 2 && timeoutMillis <= this.#timeoutMillis
  }

  #advanceTo(nowMillis: number): void {
    const interval = Math.floor(nowMillis / INTERVAL_MILLIS)
    if (interval <= this.#interval) return
    // A flood ends at a much lower rate than it begins, so that a pause of the process does not end it.
    const threshold = this.#floodedIntervals >= 2 ? MANY_REJECTIONS / 10 : MANY_REJECTIONS
    const isFlooded = this.#count >= threshold && interval <= this.#interval + 2
    this.#floodedIntervals = isFlooded ? this.#floodedIntervals + 1 : 0
    if (!isFlooded) this.#timeoutMillis = 0
    this.#interval = interval
    this.#count = 0
  }
}
