import { countBefore } from "./binarySearch.ts"

/**
 * A priority queue in the order of `compare`, and then of insertion, with lazy deletion: once `isOpen` is false for an
 * item, it is dropped when it reaches the head. A workflow's event loop keeps its undelivered events in such queues.
 */
export class SortedQueue<A> {
  readonly #items: Array<A> = []
  readonly #compare: (a: A, b: A) => number
  readonly #isOpen: (item: A) => boolean

  constructor(compare: (a: A, b: A) => number, isOpen: (item: A) => boolean) {
    this.#compare = compare
    this.#isOpen = isOpen
  }

  add(item: A): void {
    this.#items.splice(countBefore(this.#items, (other) => this.#compare(other, item) <= 0), 0, item)
  }

  takeAll(): ReadonlyArray<A> {
    return this.#items.splice(0).filter(this.#isOpen)
  }

  get first(): A | undefined {
    while (this.#items.length > 0 && !this.#isOpen(this.#items[0]!)) this.#items.shift()
    return this.#items[0]
  }
}
