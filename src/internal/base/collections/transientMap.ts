/**
 * A long-lived map of short-lived values, such as the calls in progress. When V8 resizes a `Map`, the old hash table
 * keeps its entries, and so their values, until the next full garbage collection. Here an entry is only a box, which
 * `delete` empties.
 */
export class TransientMap<K, V extends object> {
  readonly #boxes = new Map<K, { value: V | undefined }>()

  get size(): number {
    return this.#boxes.size
  }

  get(key: K): V | undefined {
    return this.#boxes.get(key)?.value
  }

  /** Adds a value under a key that has none, and returns it. */
  add(key: K, value: V): V {
    this.#boxes.set(key, { value })
    return value
  }

  delete(key: K): void {
    const box = this.#boxes.get(key)
    if (box === undefined) return
    box.value = undefined
    this.#boxes.delete(key)
  }

  values(): Iterable<V> {
    return this.#boxes.values().map(({ value }) => value!)
  }
}
