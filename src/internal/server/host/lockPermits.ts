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
  readonly waiting = new Set<A>()
  readonly #admit: (one: A) => void
  #free: number

  /** `admit` lets one try again, and takes it out of `waiting`. */
  constructor(permits: number, admit: (one: A) => void) {
    this.#free = permits
    this.#admit = admit
  }

  /** The claim of one turn, or of one inline call (1). */
  claim(): LockPermit {
    let isTaken = false
    return {
      tryAcquire: () => {
        if (isTaken || this.#free === 0) return isTaken
        this.#free--
        return isTaken = true
      },
      release: () => {
        if (isTaken) this.#free++
        isTaken = false
        if (this.#free > 0 && this.waiting.size > 0) this.#admit(this.waiting.values().next().value!)
      }
    }
  }

  /** A place for who has not waited: none while others do. */
  spare(): LockPermit | undefined {
    const permit = this.claim()
    return this.waiting.size === 0 && permit.tryAcquire() ? permit : undefined
  }
}
