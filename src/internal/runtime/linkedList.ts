/**
 * Who stays for a moment, in the order of their coming. A `Set` that lasts makes new tables again and again for them, and its
 * earlier tables keep who has left from the quick collections, with all that he holds.
 */

/** Where somebody stands. */
export interface Spot<A> {
  readonly value: A
  before: Spot<A> | undefined
  behind: Spot<A> | undefined
}

export class LinkedList<A> {
  #first: Spot<A> | undefined
  #last: Spot<A> | undefined

  get first(): A | undefined {
    return this.#first?.value
  }

  /** All who stand in it now. */
  get all(): ReadonlyArray<A> {
    const all: Array<A> = []
    for (let spot = this.#first; spot !== undefined; spot = spot.behind) all.push(spot.value)
    return all
  }

  enter(value: A): Spot<A> {
    const spot: Spot<A> = { value, before: this.#last, behind: undefined }
    if (this.#last === undefined) this.#first = spot
    else this.#last.behind = spot
    return this.#last = spot
  }

  /** Gives whether he stood in it. */
  leave(spot: Spot<A> | undefined): boolean {
    if (spot === undefined || (spot.before === undefined && spot !== this.#first)) return false
    if (spot.before === undefined) this.#first = spot.behind
    else spot.before.behind = spot.behind
    if (spot.behind === undefined) this.#last = spot.before
    else spot.behind.before = spot.before
    spot.before = spot.behind = undefined
    return true
  }
}
