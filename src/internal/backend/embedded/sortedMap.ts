/**
 * An ordered map, stored in chunks so that an insertion moves few keys regardless of the map's size. Keys are latin1
 * strings, which sort like the bytes that they encode.
 *
 * Most lookups are close to a recent lookup of a key with the same length, such as the end of a queue or a counter. The
 * map therefore remembers the last positions for each key length and tries them before a binary search. These hints can
 * be stale and are validated on every use.
 */
import { lowerBound } from "../../base/encoding/bytes.ts"

/**
 * Maximum number of keys per chunk: small enough for fast insertion, and large enough that a million keys need few
 * chunks.
 */
const MAX_CHUNK_KEYS = 128

/**
 * Minimum number of keys that a split moves to the new chunk. Without this minimum, descending inserts could create one
 * chunk per key.
 */
const MIN_SPLIT_KEYS = 8

/** Number of hint buckets. A key's bucket is its length modulo this number. */
const HINT_BUCKETS = 32

/** The index of a chunk and an offset within it. */
interface EntryPosition {
  index: number
  offset: number
}

interface Chunk<V> {
  readonly keys: Array<string>
  readonly values: Array<V>
}

/** Inserts an item without `splice`, which calls into the V8 runtime and allocates a result array. */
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
  /** Two hints per bucket, because a queue is accessed at both ends. The more recent hint comes first. */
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
    // Split after the inserted key, so that ascending inserts leave full chunks and do not shift keys.
    const from = Math.min(Math.max(offset + 1, MAX_CHUNK_KEYS / 2), MAX_CHUNK_KEYS - MIN_SPLIT_KEYS)
    this.#chunks.splice(position.index + 1, 0, { keys: keys.splice(from), values: values.splice(from) })
  }

  /** Returns the entry with the greatest key that is less than or equal to `key`. */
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

  /** Deletes the keys from `begin` (inclusive) to `end` (exclusive), dropping whole chunks where possible. */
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
    // Spreading the chunks into a `splice` call could overflow the stack.
    this.#chunks = [...this.#chunks.slice(0, from), ...remaining, ...this.#chunks.slice(index)]
  }

  clear(): void {
    this.#chunks = []
    this.#size = 0
  }

  /**
   * Returns up to `limit` entries from `begin` (inclusive) to `end` (exclusive), in descending order if `reverse` is
   * set.
   */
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

  /**
   * Returns the position of the greatest key that is less than or equal to `key`, with offset -1 if there is none. The
   * map must not be empty. The result is valid until the next call.
   */
  #find(key: string): EntryPosition {
    const hint = 2 * (key.length % HINT_BUCKETS)
    let position = this.#hints[hint]!
    if (this.#isFloor(position, key)) return position
    if (!this.#isInChunk(position.index, key)) {
      const newer = position
      position = this.#hints[hint] = this.#hints[hint + 1]!
      this.#hints[hint + 1] = newer
      if (this.#isFloor(position, key)) return position
      if (!this.#isInChunk(position.index, key)) position.index = this.#findChunk(key)
    }
    const { keys } = this.#chunks[position.index]!
    const offset = lowerBound(keys, key)
    position.offset = offset < keys.length && keys[offset] === key ? offset : offset - 1
    return position
  }

  /** Returns whether a position points to the greatest key that is less than or equal to `key`. */
  #isFloor({ offset, index }: EntryPosition, key: string): boolean {
    if (index >= this.#chunks.length || offset < 0) return false
    const { keys } = this.#chunks[index]!
    if (offset >= keys.length) return false
    if (keys[offset] === key) return true
    return keys[offset]! < key &&
      (offset + 1 < keys.length ? key < keys[offset + 1]! : this.#isBelowChunk(index + 1, key))
  }

  #isInChunk(index: number, key: string): boolean {
    return !this.#isBelowChunk(index, key) && this.#isBelowChunk(index + 1, key)
  }

  /** Returns true if `key` sorts before the chunk's first key, or if the chunk does not exist. */
  #isBelowChunk(index: number, key: string): boolean {
    return index >= this.#chunks.length || key < this.#chunks[index]!.keys[0]!
  }

  /** Returns the index of the chunk for `key`: the last chunk that starts at or before it, or else the first chunk. */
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
