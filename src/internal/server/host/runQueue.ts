/**
 * A host's FIFO run queue. Servers that resume after a crash wait in a second queue, which gets one in every
 * `CRASHED_TURN_INTERVAL` turns while healthy servers are waiting. Crashing servers therefore cannot starve healthy
 * ones.
 */

/** Crashed servers get at most one in this many turns while healthy servers are waiting. */
const CRASHED_TURN_INTERVAL = 4

/** Minimum number of dequeued slots before the array is compacted. */
const COMPACT_THRESHOLD = 4_096

class Fifo<A> {
  #items: Array<A> = []
  #offset = 0

  get size(): number {
    return this.#items.length - this.#offset
  }

  push(item: A): void {
    this.#items.push(item)
  }

  dequeue(): A | undefined {
    if (this.size === 0) return undefined
    const item = this.#items[this.#offset++]
    if (this.#offset > COMPACT_THRESHOLD && this.#offset * 2 > this.#items.length) {
      this.#items = this.#items.slice(this.#offset)
      this.#offset = 0
    }
    return item
  }
}

export class RunQueue<A> {
  readonly #healthy = new Fifo<A>()
  readonly #crashed = new Fifo<A>()
  #turn = 0

  /** Number of waiting servers, excluding crashed ones. */
  get size(): number {
    return this.#healthy.size
  }

  push(item: A, hasCrashed: boolean): void {
    const queue = hasCrashed ? this.#crashed : this.#healthy
    queue.push(item)
  }

  dequeue(): A | undefined {
    const [first, second] = ++this.#turn % CRASHED_TURN_INTERVAL === 0
      ? [this.#crashed, this.#healthy]
      : [this.#healthy, this.#crashed]
    return first.dequeue() ?? second.dequeue()
  }
}
