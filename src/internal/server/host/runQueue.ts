/**
 * The line of what has something to do: first come, first served, but for those that come back after a crash. They have a
 * line of their own, and one turn in `CRASHED_TURNS` while others wait: however many there are, they do not stand before
 * the others.
 */

/** With four, crashing servers take a quarter of the turns at the most while others wait. */
const CRASHED_TURN_INTERVAL = 4

/** So many that left are kept before the line is moved together. */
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

  /** How many wait that have not crashed. */
  get size(): number {
    return this.#healthy.size
  }

  push(item: A, hasCrashed: boolean): void {
    const queue = hasCrashed ? this.#crashed : this.#healthy
    queue.push(item)
  }

  /** The one whose turn it is, if there is one. */
  dequeue(): A | undefined {
    const [first, second] = ++this.#turn % CRASHED_TURN_INTERVAL === 0
      ? [this.#crashed, this.#healthy]
      : [this.#healthy, this.#crashed]
    return first.dequeue() ?? second.dequeue()
  }
}
