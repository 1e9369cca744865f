/**
 * A host's FIFO run queue, and the slots that limit its concurrent batches.
 *
 * Owner: the host.
 *
 * 1. Servers that resume after a crash wait in a second queue, which gets one in every `CRASHED_TURN_INTERVAL` turns
 *    while healthy servers are waiting. Crashing servers therefore cannot starve healthy ones.
 * 2. At most `concurrency` servers hold a slot. Servers that start together share round trips to the store.
 * 3. The number of usable slots adapts like a TCP congestion window. It starts at `MIN_WINDOW` and grows by one for
 *    each fast batch while servers are waiting. A slow batch resets it. Concurrent batches share one CPU, so too many
 *    slow batches would all exceed the transaction time limit.
 */
import * as MutableList from "effect/MutableList"

const CRASHED_TURN_INTERVAL = 4

const MIN_WINDOW = 64

const SLOW_BATCH_MILLIS = 500

export class RunQueue<A> {
  readonly #healthy = MutableList.make<A>()
  readonly #crashed = MutableList.make<A>()
  /** The time at which each server took its slot. */
  readonly #slots = new Map<A, number>()
  readonly #concurrency: number
  readonly #now: () => number
  #window = MIN_WINDOW
  #turn = 0

  /** `now` returns monotonic time in milliseconds. */
  constructor(concurrency: number, now: () => number) {
    this.#concurrency = concurrency
    this.#now = now
  }

  /** Number of waiting servers, excluding crashed ones. */
  get size(): number {
    return this.#healthy.length
  }

  push(item: A, hasCrashed: boolean): void {
    MutableList.append(hasCrashed ? this.#crashed : this.#healthy, item)
  }

  /** Dequeues the next server and gives it a slot. Returns `undefined` if no server waits or no slot is free. */
  take(): A | undefined {
    if (this.#healthy.length + this.#crashed.length === 0) return undefined
    if (this.#slots.size >= Math.min(this.#window, this.#concurrency)) return undefined
    this.#turn++
    const prefersCrashed = this.#turn % CRASHED_TURN_INTERVAL === 0 && this.#crashed.length > 0
    const item = MutableList.take(prefersCrashed || this.#healthy.length === 0 ? this.#crashed : this.#healthy) as A
    this.#slots.set(item, this.#now())
    return item
  }

  /** Frees the server's slot, if it holds one. */
  release(item: A): void {
    const startMillis = this.#slots.get(item)
    if (startMillis === undefined) return
    this.#slots.delete(item)
    if (this.#now() - startMillis > SLOW_BATCH_MILLIS) this.#window = MIN_WINDOW
    else if (this.size > 0 && this.#window < this.#concurrency) this.#window++
  }
}
