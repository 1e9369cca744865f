/**
 * Keys as the overlay holds them: a latin1 string has one code unit a byte, so that strings compare like bytes and
 * serve as keys of maps.
 */
import type { KeyRange } from "../../Tuple.ts"

/** What `toString` of a buffer calls; they take any array of bytes, and spare a buffer for each key. */
const { hexSlice, latin1Slice } = Buffer.prototype as unknown as Record<
  "hexSlice" | "latin1Slice",
  (this: Uint8Array, start: number, end: number) => string
>

const { latin1Write } = Buffer.prototype as unknown as Record<
  "latin1Write",
  (this: Uint8Array, text: string, start: number, length: number) => number
>

/** Arrays up to this length lie within the heap; a native function would move them out of it, and that costs more. */
const HEAP_BYTES = 64

/** Where a short key is copied to for a native function. */
const outside = Buffer.allocUnsafeSlow(HEAP_BYTES)

/** A constructor that returns what it is given: a class that extends it adds its fields to that. */
const Given = function(given: object) {
  return given
} as unknown as new(given: object) => object

/** A key's string in a private field: nobody else sees it, and it is added much faster than a property is defined. */
class WithText extends Given {
  readonly #text: string

  constructor(key: Uint8Array, text: string) {
    super(key)
    this.#text = text
  }

  static of(key: Uint8Array): string {
    return #text in key ? (key as WithText).#text : textUpTo(key, key.length)
  }
}

/** Has a new key that is used again and again, and never changed, keep its string: maps know that one at a glance. */
export const lasting = (key: Uint8Array, text = textUpTo(key, key.length)): Uint8Array =>
  new WithText(key, text) as unknown as Uint8Array

/** The string of a key. */
export const toText = (key: Uint8Array): string => WithText.of(key)

/** The string of the first bytes. */
export const textUpTo = (bytes: Uint8Array, length: number): string => {
  if (bytes.length > HEAP_BYTES) return latin1Slice.call(bytes, 0, length)
  outside.set(bytes)
  return latin1Slice.call(outside, 0, length)
}

/** Bytes, or the first of them, as hexadecimal digits. */
export const toHex = (bytes: Uint8Array, length = bytes.length): string => {
  if (bytes.length > HEAP_BYTES) return hexSlice.call(bytes, 0, length)
  outside.set(bytes)
  return hexSlice.call(outside, 0, length)
}

/** Some of the bytes, for who changes neither: a view of a short array would move it out of the heap. */
export const part = (bytes: Uint8Array, begin: number, end = bytes.length): Uint8Array => {
  if (begin === 0 && end >= bytes.length) return bytes
  return bytes.length > HEAP_BYTES ? bytes.subarray(begin, end) : bytes.slice(begin, end)
}

/** Thirty-two bits of a key (FNV-1a): for telling keys apart that are few, and for spreading what belongs to them. */
export const hash = (text: string, seed = 0x811c9dc5): number => {
  let h = seed
  for (let i = 0; i < text.length; i++) h = Math.imul(h ^ text.charCodeAt(i), 0x01000193)
  return h >>> 0
}

/** The key of a string. */
export const fromText = (text: string): Uint8Array => {
  const bytes = new Uint8Array(text.length)
  for (let i = 0; i < text.length; i++) bytes[i] = text.charCodeAt(i)
  return bytes
}

/** The smallest key after a key. */
export const next = (key: Uint8Array): Uint8Array => {
  const out = new Uint8Array(key.length + 1)
  out.set(key)
  return out
}

/** The range that holds one key alone. Most are asked for their text and not for their end, which is made when it is. */
export class Single implements KeyRange {
  readonly begin: Uint8Array
  readonly text: string

  constructor(key: Uint8Array, text: string) {
    this.begin = key
    this.text = text
  }

  get end(): Uint8Array {
    return next(this.begin)
  }
}

export const single = (key: Uint8Array): Single => new Single(key, toText(key))

/** Writes an integer, big-endian. A `DataView` would move a short array out of the heap, which costs more. */
export const writeUint32 = (bytes: Uint8Array, at: number, value: number): void => {
  bytes[at] = value >>> 24
  bytes[at + 1] = value >>> 16
  bytes[at + 2] = value >>> 8
  bytes[at + 3] = value
}

export const readUint32 = (bytes: Uint8Array, at: number): number =>
  ((bytes[at]! << 24) | (bytes[at + 1]! << 16) | (bytes[at + 2]! << 8) | bytes[at + 3]!) >>> 0

const eight = new DataView(new ArrayBuffer(8))

/** A view of up to eight bytes from a place on, until the next call: for numbers that are no short integers. */
export const viewAt = (bytes: Uint8Array, at: number, length = 8): DataView => {
  for (let i = 0; i < length; i++) eight.setUint8(i, bytes[at + i]!)
  return eight
}

export const writeUint16 = (bytes: Uint8Array, at: number, value: number): void => {
  bytes[at] = value >>> 8
  bytes[at + 1] = value
}

/**
 * What somebody keeps for long: a copy of a piece of a longer buffer, all of which would be kept with it. Who asks a short
 * array for its buffer moves it out of the heap.
 */
export const alone = (bytes: Uint8Array): Uint8Array =>
  bytes.length > HEAP_BYTES && bytes.buffer.byteLength === bytes.length ? bytes : new Uint8Array(bytes)

/** A value as a store keeps it in memory. */
export type Kept = Uint8Array | string

/** Up to this length a copy at each read costs less than a buffer of its own, which the system has to give and take back. */
const TEXT_BYTES = 1_024

const NO_BYTES = new Uint8Array(0)

/** What is kept of a value, so that no longer buffer is kept with it. */
export const toKept = (bytes: Uint8Array): Kept => {
  if (bytes.length === 0) return NO_BYTES
  return bytes.length > HEAP_BYTES && bytes.length <= TEXT_BYTES ? textUpTo(bytes, bytes.length) : alone(bytes)
}

/** The value again, as `reserve` makes them. */
export const fromKept = (kept: Kept): Uint8Array => {
  if (typeof kept !== "string") return kept
  const bytes = reserve(kept.length)
  latin1Write.call(bytes, kept, 0, kept.length)
  return bytes
}

/**
 * Bytes for whoever writes all of them: longer ones are pieces of a pool, and hold what was there before. They are not
 * for users, nor for keeping.
 */
export const reserve = (length: number): Uint8Array => {
  if (length <= HEAP_BYTES) return new Uint8Array(length)
  const { buffer, byteOffset } = Buffer.allocUnsafe(length)
  return new Uint8Array(buffer, byteOffset, length)
}

/** A copy of the first bytes of a buffer, as `reserve` makes them. */
export const copyOf = (buffer: Buffer, length: number): Uint8Array => {
  const copy = reserve(length)
  if (length > HEAP_BYTES) buffer.copy(copy, 0, 0, length)
  else for (let i = 0; i < length; i++) copy[i] = buffer[i]!
  return copy
}

/** Two byte strings, one after the other. */
export const concat = (a: Uint8Array, b: Uint8Array): Uint8Array => {
  const out = reserve(a.length + b.length)
  out.set(a)
  out.set(b, a.length)
  return out
}

/** Byte strings, one after the other, for who changes none of them. */
export const concatAll = (parts: ReadonlyArray<Uint8Array>): Uint8Array =>
  parts.length === 1 ? parts[0]! : new Uint8Array(Buffer.concat(parts))

/** The place in sorted keys of the first that is not below a key. */
export const lowerBound = (keys: ReadonlyArray<string>, key: string): number => {
  let low = 0
  let high = keys.length
  while (low < high) {
    const middle = (low + high) >> 1
    if (keys[middle]! < key) low = middle + 1
    else high = middle
  }
  return low
}
