/**
 * A host's places for locked handlers, and the servers that wait for one.
 *
 * Owner: the host.
 *
 * 1. A place is taken before a message that may lock is handled: many transactions are under way at once, and each may come
 *    back with a lock. It is left when the message did not lock, or when its locked handler has ended.
 * 2. Whoever leaves lets the next one try, also one that took no place: it may have been let in for a message that is gone.
 */
import type { LockPlace } from "../dispatch/instance.ts"

export class LockPlaces<A> {
  /** Those who found no place, in their order. */
  readonly waiting = new Set<A>()
  readonly #admit: (one: A) => void
  #free: number

  /** `admit` lets one try again, and takes it out of `waiting`. */
  constructor(places: number, admit: (one: A) => void) {
    this.#free = places
    this.#admit = admit
  }

  /** The claim of one turn, or of one inline call (1). */
  claim(): LockPlace {
    let isTaken = false
    return {
      take: () => {
        if (isTaken || this.#free === 0) return isTaken
        this.#free--
        return isTaken = true
      },
      leave: () => {
        if (isTaken) this.#free++
        isTaken = false
        if (this.#free > 0 && this.waiting.size > 0) this.#admit(this.waiting.values().next().value!)
      }
    }
  }

  /** A place for who has not waited: none while others do. */
  spare(): LockPlace | undefined {
    const place = this.claim()
    return this.waiting.size === 0 && place.take() ? place : undefined
  }
}
