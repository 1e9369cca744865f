/**
 * Collections that get their hash table with their first entry. A run of a workflow has about sixty collections for what
 * only some workflows do, such as races, children and retries. Each garbage collection during the run would copy their
 * empty tables.
 */

const EMPTY_MAP: ReadonlyMap<never, never> = new Map<never, never>()

export class LazyMap<K, V> {
  #map: Map<K, V> | undefined

  get size(): number {
    return this.#map?.size ?? 0
  }

  has(key: K): boolean {
    return this.#map?.has(key) === true
  }

  get(key: K): V | undefined {
    return this.#map?.get(key)
  }

  set(key: K, value: V): void {
    this.#map ??= new Map()
    this.#map.set(key, value)
  }

  delete(key: K): boolean {
    return this.#map?.delete(key) === true
  }

  clear(): void {
    this.#map?.clear()
  }

  keys(): MapIterator<K> {
    return (this.#map ?? EMPTY_MAP).keys()
  }

  values(): MapIterator<V> {
    return (this.#map ?? EMPTY_MAP).values()
  }

  [Symbol.iterator](): MapIterator<[K, V]> {
    return (this.#map ?? EMPTY_MAP).entries()
  }
}

const EMPTY_SET: ReadonlySet<never> = new Set<never>()

export class LazySet<A> {
  #set: Set<A> | undefined

  get size(): number {
    return this.#set?.size ?? 0
  }

  has(value: A): boolean {
    return this.#set?.has(value) === true
  }

  add(value: A): void {
    this.#set ??= new Set()
    this.#set.add(value)
  }

  delete(value: A): boolean {
    return this.#set?.delete(value) === true
  }

  clear(): void {
    this.#set?.clear()
  }

  [Symbol.iterator](): SetIterator<A> {
    return (this.#set ?? EMPTY_SET).values()
  }
}

export class LazyWeakMap<K extends object, V> {
  #map: WeakMap<K, V> | undefined

  has(key: K): boolean {
    return this.#map?.has(key) === true
  }

  get(key: K): V | undefined {
    return this.#map?.get(key)
  }

  set(key: K, value: V): void {
    this.#map ??= new WeakMap()
    this.#map.set(key, value)
  }
}
