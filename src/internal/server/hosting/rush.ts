/**
 * Very many timers that are due at once: sending them comes before handling what they send, for a while. So each has its place
 * in its queue close to its time, and the host's line stays free for other messages meanwhile.
 *
 * Owner: a host. Its bells tell of every look at the wake-ups, and of every failure.
 *
 * 1. Only what a transaction that sends timers wakes is put off. Its entry is in the store, whatever becomes of the host.
 * 2. What was put off is woken, in its order, at the first look that finds few due, or comes `RUSH_LIMIT_MILLIS` after the
 *    rush began. No other one begins before few were due: a host that is always behind puts nothing off.
 */

/** So many due wake-ups are sent and handled within a moment. */
const FEW_WAKES = 100

/** Enough to send ten thousand. */
const RUSH_LIMIT_MILLIS = 2_000

export class Rush {
  readonly #senders = new WeakSet<Uint8Array>()
  #beganMillis: number | undefined
  /** Absent while nothing is put off. */
  #putOff: Array<() => void> | undefined

  /** A look found so many wake-ups due, at a time of the clock that never jumps. */
  found(due: number, nowMillis: number): void {
    if (due <= FEW_WAKES) return this.end()
    if (this.#beganMillis === undefined) {
      this.#beganMillis = nowMillis
      this.#putOff = []
    } else if (nowMillis - this.#beganMillis >= RUSH_LIMIT_MILLIS) this.#wakeAll()
  }

  /** Nothing is due, or nothing can be sent. */
  end(): void {
    this.#beganMillis = undefined
    this.#wakeAll()
  }

  /** The try with this id sends timers (1). */
  sends(operationId: Uint8Array): void {
    this.#senders.add(operationId)
  }

  /** Wakes a server that the try with this id gave something to do: now, or after the rush. */
  wake(operationId: Uint8Array, wake: () => void): void {
    if (this.#putOff !== undefined && this.#senders.has(operationId)) this.#putOff.push(wake)
    else wake()
  }

  #wakeAll(): void {
    const all = this.#putOff ?? []
    this.#putOff = undefined
    for (const wake of all) wake()
  }
}
