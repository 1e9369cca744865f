/**
 * A map with its keys in order, in chunks, so that an insertion moves few keys however large the map is. Keys are
 * latin1 strings, which order like the bytes they stand for.
 *
 * Most keys are asked for near one that was asked for lately and is as long: the end of a queue, a counter. So for each length
 * the last places are tried before a search. They are hints, checked against the keys, and nothing keeps them right.
 */
import { lowerBound } from "../../encoding/bytes.ts"

/** Small enough to move quickly, large enough that a million keys have few chunks. */
const MAX_CHUNK_KEYS = 128

/** So many go with a key that begins a chunk: keys in falling order would get one each. */
const MIN_SPLIT_KEYS = 8

/** Lengths that differ by so much share their hints. */
const HINT_BUCKETS = 32

/** A chunk by its number, and a place in it. */
interface EntryPosition {
  index: number
  offset: number
}

interface Chunk<V> {
  readonly keys: Array<string>
  readonly values: Array<V>
}

/** `splice` is a call of the runtime, and makes an array besides. */
const insert = <A>(items: Array<A>, offset: number, item: A): void => {
  for (let i = items.length; i > offset; i--) items[i] = items[i - 1]!
  items[offset] = item
}

const remove = (items: Array<unknown>, offset: number): void => {
  for (let i = offset + 1; i < items.length; i++) items[i - 1] = items[i]
  items.pop()
}

export class SortedMap<V> {
  #chunks: Array<Chunk<V>> = []
  #size = 0
  /** Two for each length, the newer first: a queue has two ends. */
  readonly #hints = Array.from({ length: 2 * HINT_BUCKETS }, (): EntryPosition => ({ index: 0, offset: 0 }))

  get size(): number {
    return this.#size
  }

  get(key: string): V | undefined {
    if (this.#size === 0) return undefined
    const { offset, index } = this.#find(key)
    const chunk = this.#chunks[index]!
    return offset >= 0 && chunk.keys[offset] === key ? chunk.values[offset] : undefined
  }

  set(key: string, value: V): void {
    if (this.#size === 0) {
      this.#chunks.push({ keys: [key], values: [value] })
      this.#size = 1
      return
    }
    const position = this.#find(key)
    const { keys, values } = this.#chunks[position.index]!
    if (position.offset >= 0 && keys[position.offset] === key) {
      values[position.offset] = value
      return
    }
    const offset = ++position.offset
    insert(keys, offset, key)
    insert(values, offset, value)
    this.#size++
    if (keys.length <= MAX_CHUNK_KEYS) return
    // what comes in order leaves full chunks behind, and has nothing to move
    const from = Math.min(Math.max(offset + 1, MAX_CHUNK_KEYS / 2), MAX_CHUNK_KEYS - MIN_SPLIT_KEYS)
    this.#chunks.splice(position.index + 1, 0, { keys: keys.splice(from), values: values.splice(from) })
  }

  /** The last entry whose key is not above a key. */
  floor(key: string): readonly [string, V] | undefined {
    if (this.#size === 0) return undefined
    const { offset, index } = this.#find(key)
    const { keys, values } = this.#chunks[index]!
    return offset < 0 ? undefined : [keys[offset]!, values[offset]!]
  }

  delete(key: string): void {
    if (this.#size === 0) return
    const { offset, index } = this.#find(key)
    const chunk = this.#chunks[index]!
    if (offset < 0 || chunk.keys[offset] !== key) return
    remove(chunk.keys, offset)
    remove(chunk.values, offset)
    this.#size--
    if (chunk.keys.length === 0) this.#chunks.splice(index, 1)
  }

  /** Takes out the keys from `begin` to `end`, whole chunks of them at a time. */
  deleteRange(begin: string, end: string): void {
    if (begin >= end) return
    const from = this.#findChunk(begin)
    const remaining: Array<Chunk<V>> = []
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
      remaining.push(chunk)
    }
    // very many arguments of one call would not fit the stack
    this.#chunks = [...this.#chunks.slice(0, from), ...remaining, ...this.#chunks.slice(index)]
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
      for (let index = this.#findChunk(end); index >= 0; index--) {
        const chunk = this.#chunks[index]!
        for (let offset = lowerBound(chunk.keys, end) - 1; offset >= 0; offset--) {
          const key = chunk.keys[offset]!
          if (key < begin || out.length >= limit) return out
          out.push([key, chunk.values[offset]!])
        }
      }
      return out
    }
    for (let index = this.#findChunk(begin); index < this.#chunks.length; index++) {
      const chunk = this.#chunks[index]!
      for (let offset = lowerBound(chunk.keys, begin); offset < chunk.keys.length; offset++) {
        const key = chunk.keys[offset]!
        if (key >= end || out.length >= limit) return out
        out.push([key, chunk.values[offset]!])
      }
    }
    return out
  }

  /** The place of the last key that is not above a key, in a map that has some; at -1 before all. It holds until the next call. */
  #find(key: string): EntryPosition {
    const slot = 2 * (key.length % HINT_BUCKETS)
    let position = this.#hints[slot]!
    if (this.#isFloor(position, key)) return position
    if (!this.#isInChunk(position.index, key)) {
      const newer = position
      position = this.#hints[slot] = this.#hints[slot + 1]!
      this.#hints[slot + 1] = newer
      if (this.#isFloor(position, key)) return position
      if (!this.#isInChunk(position.index, key)) position.index = this.#findChunk(key)
    }
    const { keys } = this.#chunks[position.index]!
    const offset = lowerBound(keys, key)
    position.offset = offset < keys.length && keys[offset] === key ? offset : offset - 1
    return position
  }

  /** Whether a place is that of the last key that is not above a key. */
  #isFloor({ offset, index }: EntryPosition, key: string): boolean {
    if (index >= this.#chunks.length || offset < 0) return false
    const { keys } = this.#chunks[index]!
    if (offset >= keys.length) return false
    if (keys[offset] === key) return true
    return keys[offset]! < key && (offset + 1 < keys.length ? key < keys[offset + 1]! : this.#isBelowChunk(index + 1, key))
  }

  #isInChunk(index: number, key: string): boolean {
    return !this.#isBelowChunk(index, key) && this.#isBelowChunk(index + 1, key)
  }

  /** Whether a key is below all of a chunk, or there is no such chunk. */
  #isBelowChunk(index: number, key: string): boolean {
    return index >= this.#chunks.length || key < this.#chunks[index]!.keys[0]!
  }

  /** The chunk where a key is or would go: the last that it is not below, or the first. */
  #findChunk(key: string): number {
    let low = 0
    let high = this.#chunks.length - 1
    while (low < high) {
      const middle = (low + high + 1) >> 1
      if (this.#isBelowChunk(middle, key)) high = middle - 1
      else low = middle
    }
    return low
  }
}
