/**
 * A limit on the application code that a host runs outside transactions: `maxLocked` or `maxActions` (rule H11).
 *
 * Owner: the host.
 *
 * 1. A transaction takes a permit before it commits a lock, because many transactions run concurrently. The permit is
 *    released if the message did not lock, or when its lock ends.
 * 2. An action never waits for the limit, because its message is already committed. At `maxActions` the host starts no
 *    turns, and a direct message holds a permit from its handler until its actions have started.
 * 3. An action does not count while it waits for another message. That message may need a turn or a permit, so actions
 *    that reached the limit would otherwise wait for each other.
 * 4. Every `release` wakes the next waiter if a permit is free, even if it held no permit itself. A woken server does
 *    not use the free permit if its message no longer exists, and the other waiters would otherwise keep waiting.
 */

/** A request for a permit of a limit. */
export interface LimitPermit {
  readonly limit: Limit
  /** Takes a free permit, unless this request already holds one. Returns whether it holds a permit afterwards. */
  readonly tryAcquire: () => boolean
  readonly release: () => void
}

export class Limit {
  /** The functions that wake the waiters, in FIFO order. */
  readonly waiters = new Map<object, () => void>()
  readonly #max: number
  readonly #onReached: () => void
  readonly #onAvailable: (() => void) | undefined
  #actions = 0
  #permits = 0

  /** `onAvailable` is called when the count drops below `max` and no waiter takes the free permit. */
  constructor(max: number, onReached: () => void, onAvailable?: () => void) {
    this.#max = max
    this.#onReached = onReached
    this.#onAvailable = onAvailable
  }

  get isReached(): boolean {
    return this.#actions + this.#permits >= this.#max
  }

  /**
   * Counts one action. The returned function excludes the action from the count, and returns a function that includes
   * it again. Exclusions can overlap (invariant 3).
   */
  addAction(): () => () => void {
    let exclusions = 0
    const include = () => {
      if (++this.#actions === this.#max) this.#onReached()
    }
    include()
    return () => {
      if (exclusions++ === 0) this.#subtract(1, 0)
      return () => {
        if (--exclusions === 0) include()
      }
    }
  }

  /** Creates a request, which holds no permit until `tryAcquire` succeeds. */
  makePermit(): LimitPermit {
    let held = 0
    return {
      limit: this,
      tryAcquire: () => {
        if (held === 0 && !this.isReached) this.#permits += held = 1
        return held === 1
      },
      release: () => {
        const permits = held
        held = 0
        this.#subtract(0, permits)
      }
    }
  }

  /** Calls `wake` once, when a permit is free. One may have been released since the waiter found none. */
  addWaiter(waiter: object, wake: () => void): void {
    this.#onReached()
    if (this.isReached) this.waiters.set(waiter, wake)
    else wake()
  }

  /** Wakes the server or message that has waited longest. */
  wakeNext(): void {
    const [waiter, wake] = this.waiters.entries().next().value!
    this.waiters.delete(waiter)
    wake()
  }

  #subtract(actions: number, permits: number): void {
    const wasReached = this.isReached
    this.#actions -= actions
    this.#permits -= permits
    if (!this.isReached && this.waiters.size > 0) this.wakeNext()
    if (wasReached && !this.isReached) this.#onAvailable?.()
  }
}
