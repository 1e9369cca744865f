/**
 * Limits the number of concurrent locked handlers on a host, and tracks the servers that wait for a permit.
 *
 * Owner: the host.
 *
 * 1. A permit is acquired before a message that may lock is handled, because many transactions run concurrently and
 *    each could acquire a lock. The permit is released if the message did not lock, or when its locked handler ends.
 * 2. Every `release` wakes the next waiting server if a permit is free, even if the releasing server never acquired
 *    one. A woken server does not use the free permit if its message no longer exists, and the other servers would
 *    otherwise keep waiting.
 */
import type { LockPermit } from "../dispatch/instance.ts"

export class LockPermits<A> {
  /** The servers that wait for a permit, in FIFO order. */
  readonly waiters = new Set<A>()
  readonly #admit: (waiter: A) => void
  #available: number

  /** `admit` must reschedule the waiter and remove it from `waiters`. */
  constructor(permits: number, admit: (waiter: A) => void) {
    this.#available = permits
    this.#admit = admit
  }

  /**
   * Creates a request for a permit, for one turn or one inline call. The request holds no permit until `tryAcquire`
   * succeeds (invariant 1).
   */
  makePermit(): LockPermit {
    let isAcquired = false
    return {
      tryAcquire: () => {
        if (isAcquired || this.#available === 0) return isAcquired
        this.#available--
        return isAcquired = true
      },
      release: () => {
        if (isAcquired) this.#available++
        isAcquired = false
        if (this.#available > 0 && this.waiters.size > 0) this.#admit(this.waiters.values().next().value!)
      }
    }
  }

  /** Acquires a permit for an inline call. Returns `undefined` if none is free or other servers are waiting. */
  tryAcquireSpare(): LockPermit | undefined {
    const permit = this.makePermit()
    return this.waiters.size === 0 && permit.tryAcquire() ? permit : undefined
  }
}
