/**
 * Holds what a backend layer knows about each tenant. The layer cannot know of every removal of a tenant, so it forgets
 * any entry that is idle, and does not grow with the tenants that were removed.
 */

/** Number of entries below which an `IdleMap` forgets nothing. */
const MIN_SWEEP_SIZE = 64

/** A map that deletes its idle entries whenever it has doubled in size, and therefore needs no timer. */
export class IdleMap<V> extends Map<string, V> {
  readonly #isIdle: (value: V) => boolean
  #sweepSize = MIN_SWEEP_SIZE

  constructor(isIdle: (value: V) => boolean) {
    super()
    this.#isIdle = isIdle
  }

  override set(key: string, value: V): this {
    if (this.size >= this.#sweepSize) {
      for (const [other, entry] of this) if (this.#isIdle(entry)) this.delete(other)
      this.#sweepSize = Math.max(MIN_SWEEP_SIZE, 2 * this.size)
    }
    return super.set(key, value)
  }
}
