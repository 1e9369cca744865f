/**
 * A map with its keys in order, in chunks, so that an insertion moves few keys however large the map is. Keys are
 * latin1 strings, which order like the bytes they stand for.
 *
 * Most keys are asked for near one that was asked for lately and is as long: the end of a queue, a counter. So for each length
 * the last places are tried before a search. They are hints, checked against the keys, and nothing keeps them right.
 */
import { lowerBound } from "../../encoding/bytes.ts"

/** Small enough to move quickly, large enough that a million keys have few chunks. */
const CHUNK_KEYS = 128

/** So many go with a key that begins a chunk: keys in falling order would get one each. */
const LEAST_KEYS = 8

/** Lengths that differ by so much share their hints. */
const HINTED_LENGTHS = 32

/** A chunk by its number, and a place in it. */
interface Place {
  index: number
  at: number
}

interface Chunk<V> {
  readonly keys: Array<string>
  readonly values: Array<V>
}

/** `splice` is a call of the runtime, and makes an array besides. */
const insert = <A>(items: Array<A>, at: number, item: A): void => {
  for (let i = items.length; i > at; i--) items[i] = items[i - 1]!
  items[at] = item
}

const remove = (items: Array<unknown>, at: number): void => {
  for (let i = at + 1; i < items.length; i++) items[i - 1] = items[i]
  items.pop()
}

export class SortedMap<V> {
  #chunks: Array<Chunk<V>> = []
  #size = 0
  /** Two for each length, the newer first: a queue has two ends. */
  readonly #hints = Array.from({ length: 2 * HINTED_LENGTHS }, (): Place => ({ index: 0, at: 0 }))

  get size(): number {
    return this.#size
  }

  get(key: string): V | undefined {
    if (this.#size === 0) return undefined
    const { at, index } = this.#find(key)
    const chunk = this.#chunks[index]!
    return at >= 0 && chunk.keys[at] === key ? chunk.values[at] : undefined
  }

  set(key: string, value: V): void {
    if (this.#size === 0) {
      this.#chunks.push({ keys: [key], values: [value] })
      this.#size = 1
      return
    }
    const place = this.#find(key)
    const { keys, values } = this.#chunks[place.index]!
    if (place.at >= 0 && keys[place.at] === key) {
      values[place.at] = value
      return
    }
    const at = ++place.at
    insert(keys, at, key)
    insert(values, at, value)
    this.#size++
    if (keys.length <= CHUNK_KEYS) return
    // what comes in order leaves full chunks behind, and has nothing to move
    const from = Math.min(Math.max(at + 1, CHUNK_KEYS / 2), CHUNK_KEYS - LEAST_KEYS)
    this.#chunks.splice(place.index + 1, 0, { keys: keys.splice(from), values: values.splice(from) })
  }

  /** The last entry whose key is not above a key. */
  floor(key: string): readonly [string, V] | undefined {
    if (this.#size === 0) return undefined
    const { at, index } = this.#find(key)
    const { keys, values } = this.#chunks[index]!
    return at < 0 ? undefined : [keys[at]!, values[at]!]
  }

  delete(key: string): void {
    if (this.#size === 0) return
    const { at, index } = this.#find(key)
    const chunk = this.#chunks[index]!
    if (at < 0 || chunk.keys[at] !== key) return
    remove(chunk.keys, at)
    remove(chunk.values, at)
    this.#size--
    if (chunk.keys.length === 0) this.#chunks.splice(index, 1)
  }

  /** Takes out the keys from `begin` to `end`, whole chunks of them at a time. */
  deleteRange(begin: string, end: string): void {
    if (begin >= end) return
    const from = this.#chunkOf(begin)
    const kept: Array<Chunk<V>> = []
    let index = from
    for (; index < this.#chunks.length; index++) {
      const chunk = this.#chunks[index]!
      if (chunk.keys[0]! >= end) break
      const low = lowerBound(chunk.keys, begin)
      const high = lowerBound(chunk.keys, end)
      this.#size -= high - low
      if (high - low === chunk.keys.length) continue
      chunk.keys.splice(low, high - low)
      chunk.values.splice(low, high - low)
      kept.push(chunk)
    }
    // very many arguments of one call would not fit the stack
    this.#chunks = [...this.#chunks.slice(0, from), ...kept, ...this.#chunks.slice(index)]
  }

  clear(): void {
    this.#chunks = []
    this.#size = 0
  }

  /** The entries from `begin` (inclusive) to `end` (exclusive), at most `limit`, from the end with `reverse`. */
  range(begin: string, end: string, limit = Infinity, reverse = false): Array<readonly [string, V]> {
    const out: Array<readonly [string, V]> = []
    if (begin >= end || limit <= 0 || this.#size === 0) return out
    if (reverse) {
      for (let index = this.#chunkOf(end); index >= 0; index--) {
        const chunk = this.#chunks[index]!
        for (let at = lowerBound(chunk.keys, end) - 1; at >= 0; at--) {
          const key = chunk.keys[at]!
          if (key < begin || out.length >= limit) return out
          out.push([key, chunk.values[at]!])
        }
      }
      return out
    }
    for (let index = this.#chunkOf(begin); index < this.#chunks.length; index++) {
      const chunk = this.#chunks[index]!
      for (let at = lowerBound(chunk.keys, begin); at < chunk.keys.length; at++) {
        const key = chunk.keys[at]!
        if (key >= end || out.length >= limit) return out
        out.push([key, chunk.values[at]!])
      }
    }
    return out
  }

  /** The place of the last key that is not above a key, in a map that has some; at -1 before all. It holds until the next call. */
  #find(key: string): Place {
    const slot = 2 * (key.length % HINTED_LENGTHS)
    let place = this.#hints[slot]!
    if (this.#isBefore(place, key)) return place
    if (!this.#isIn(place.index, key)) {
      const newer = place
      place = this.#hints[slot] = this.#hints[slot + 1]!
      this.#hints[slot + 1] = newer
      if (this.#isBefore(place, key)) return place
      if (!this.#isIn(place.index, key)) place.index = this.#chunkOf(key)
    }
    const { keys } = this.#chunks[place.index]!
    const at = lowerBound(keys, key)
    place.at = at < keys.length && keys[at] === key ? at : at - 1
    return place
  }

  /** Whether a place is that of the last key that is not above a key. */
  #isBefore({ at, index }: Place, key: string): boolean {
    if (index >= this.#chunks.length || at < 0) return false
    const { keys } = this.#chunks[index]!
    if (at >= keys.length) return false
    if (keys[at] === key) return true
    return keys[at]! < key && (at + 1 < keys.length ? key < keys[at + 1]! : this.#isBelow(index + 1, key))
  }

  #isIn(index: number, key: string): boolean {
    return !this.#isBelow(index, key) && this.#isBelow(index + 1, key)
  }

  /** Whether a key is below all of a chunk, or there is no such chunk. */
  #isBelow(index: number, key: string): boolean {
    return index >= this.#chunks.length || key < this.#chunks[index]!.keys[0]!
  }

  /** The chunk where a key is or would go: the last that it is not below, or the first. */
  #chunkOf(key: string): number {
    let low = 0
    let high = this.#chunks.length - 1
    while (low < high) {
      const middle = (low + high + 1) >> 1
      if (this.#isBelow(middle, key)) high = middle - 1
      else low = middle
    }
    return low
  }
}
