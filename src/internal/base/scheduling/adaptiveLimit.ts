/**
 * A limit on concurrent work that follows the time that the work takes, like the congestion window of a delay-based TCP.
 * By Little's law, more concurrency than a resource can use adds only latency.
 *
 * 1. While work is fast and more is waiting, the limit doubles with each round of work.
 * 2. While work is neither fast nor slow, or there is little of it, the limit returns to its initial value.
 * 3. Slow work lowers the limit at once, to the concurrency at which that work would have been in time.
 */

export interface LimitPolicy {
  readonly min: number
  readonly initial: number
  readonly max: number
  /** Work is fast if its slowness (see `adapt`) is at most this. */
  readonly fastFraction: number
}

/** Time from which work is slow. A transaction and a default call both have five seconds, and a call may wait for half. */
export const SLOW_MILLIS = 1_500

/** The slowness at which a lowered limit aims. */
const TARGET_FRACTION = 0.5

export class AdaptiveLimit {
  value: number
  /** The amount of work in progress. */
  used = 0
  readonly #policy: LimitPolicy
  /** The last time at which the initial value would have been too low. */
  #neededMillis = 0

  constructor(policy: LimitPolicy) {
    this.#policy = policy
    this.value = policy.initial
  }

  get hasRoom(): boolean {
    return this.used < this.value
  }

  /** Counts work that starts at the given monotonic time. */
  add(amount: number, nowMillis: number): void {
    const { initial } = this.#policy
    // What was learned about earlier work says little about the next burst, whose handlers may be much slower.
    if (nowMillis - this.#neededMillis > SLOW_MILLIS) this.value = Math.min(this.value, initial)
    this.used += amount
    if (this.used >= initial) this.#neededMillis = nowMillis
  }

  /**
   * Adapts to work that has ended and is still counted. `slowness` is its duration divided by the time from which it is
   * slow, and `usedAtStart` is the amount of work that was in progress when it began.
   */
  adapt(slowness: number, usedAtStart: number, demand: "waiting" | "met"): void {
    const { fastFraction, initial, max, min } = this.#policy
    if (slowness > 1) {
      const concurrency = Math.max(usedAtStart, this.used)
      this.value = Math.max(min, Math.min(this.value, concurrency * TARGET_FRACTION / slowness))
    } else if (this.value < initial) {
      if (slowness < TARGET_FRACTION) this.value++
    } else if (slowness > fastFraction) {
      this.value = Math.max(initial, this.value - 0.5)
    } else if (demand === "waiting") {
      this.value = Math.min(max, this.value + 1)
    }
  }
}
