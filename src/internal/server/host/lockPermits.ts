/**
 * A host's places for locked handlers, and the servers that wait for one.
 *
 * Owner: the host.
 *
 * 1. A place is taken before a message that may lock is handled: many transactions are under way at once, and each may come
 *    back with a lock. It is left when the message did not lock, or when its locked handler has ended.
 * 2. Whoever leaves lets the next one try, also one that took no place: it may have been let in for a message that is gone.
 */
import type { LockPermit } from "../dispatch/instance.ts"

export class LockPermits<A> {
  /** Those who found no place, in their order. */
  readonly waiters = new Set<A>()
  readonly #admit: (waiter: A) => void
  #available: number

  /** `admit` lets one try again, and takes it out of `waiting`. */
  constructor(permits: number, admit: (waiter: A) => void) {
    this.#available = permits
    this.#admit = admit
  }

  /** The claim of one turn, or of one inline call (1). */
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

  /** A place for who has not waited: none while others do. */
  tryAcquireSpare(): LockPermit | undefined {
    const permit = this.makePermit()
    return this.waiters.size === 0 && permit.tryAcquire() ? permit : undefined
  }
}
