/**
 * Enforces a host's option `maxLocked` or `maxActions`. Locked handlers and actions run outside transactions, and can
 * take any time. Without a limit, a host with many servers would start more and more of them while a service is slow. A
 * `Limit` counts the running actions, and the permits, each of which reserves room for work that is about to start.
 *
 * Unlike a `PermitPool`, this limit only wakes a waiter and does not hand it the permit. A woken server may wait long
 * for its next batch, or move to another host, and its unused permit would keep other servers out meanwhile.
 *
 * Owner: the host.
 *
 * 1. A transaction takes a permit before it commits a lock, because many transactions run concurrently. The permit is
 *    released if the message did not lock, or when its lock ends.
 * 2. An action never waits for the limit, because its message is already committed. At `maxActions` the host instead
 *    starts no batch of queued messages. A message that bypasses the queue holds a permit from its handler until its
 *    actions have started.
 * 3. An action does not count while it waits for another message. That message may need a batch or a permit, so actions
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

  /**
   * `onReached` reports that work has run into the limit, and can be called repeatedly. `onAvailable` is called when
   * the count drops below `max` and no waiter takes the free permit.
   */
  constructor(max: number, onReached: () => void, onAvailable?: () => void) {
    this.#max = max
    this.#onReached = onReached
    this.#onAvailable = onAvailable
  }

  get isReached(): boolean {
    return this.#actions + this.#permits >= this.#max
  }

  /**
   * Counts one action, and returns `exclude`. That function takes the action out of the count, while it waits for a
   * message (invariant 3) or when it ends. It returns the function that undoes this. Exclusions can overlap, because an
   * action can wait for several messages at once.
   */
  addAction(): () => () => void {
    let exclusions = 0
    const include = () => {
      this.#actions++
      if (this.#actions === this.#max) this.#onReached()
    }
    include()
    return () => {
      exclusions++
      if (exclusions === 1) this.#subtract("actions", 1)
      return () => {
        exclusions--
        if (exclusions === 0) include()
      }
    }
  }

  /** Creates a request, which holds no permit until `tryAcquire` succeeds. */
  makePermit(): LimitPermit {
    let isHeld = false
    return {
      limit: this,
      tryAcquire: () => {
        if (!isHeld && !this.isReached) {
          isHeld = true
          this.#permits++
        }
        return isHeld
      },
      release: () => {
        const count = isHeld ? 1 : 0
        isHeld = false
        // Even without a permit this wakes the next waiter, in case this request was woken and did not take the permit.
        this.#subtract("permits", count)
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

  #subtract(kind: "actions" | "permits", count: number): void {
    const wasReached = this.isReached
    if (kind === "actions") this.#actions -= count
    else this.#permits -= count
    if (!this.isReached && this.waiters.size > 0) this.wakeNext()
    if (wasReached && !this.isReached) this.#onAvailable?.()
  }
}
