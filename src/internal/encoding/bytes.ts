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
const MAX_ON_HEAP_BYTES = 64

/** Where a short key is copied to for a native function. */
const scratch = Buffer.allocUnsafeSlow(MAX_ON_HEAP_BYTES)

/** A constructor that returns what it is given: a class that extends it adds its fields to that. */
const IdentityConstructor = function(target: object) {
  return target
} as unknown as new(target: object) => object

/** A key's string in a private field: nobody else sees it, and it is added much faster than a property is defined. */
class InternedKey extends IdentityConstructor {
  readonly #latin1: string

  constructor(key: Uint8Array, latin1: string) {
    super(key)
    this.#latin1 = latin1
  }

  static toLatin1(key: Uint8Array): string {
    return #latin1 in key ? (key as InternedKey).#latin1 : prefixToLatin1(key, key.length)
  }
}

/** Has a new key that is used again and again, and never changed, keep its string: maps know that one at a glance. */
export const intern = (key: Uint8Array, latin1 = prefixToLatin1(key, key.length)): Uint8Array =>
  new InternedKey(key, latin1) as unknown as Uint8Array

/** The string of a key. */
export const toLatin1 = (key: Uint8Array): string => InternedKey.toLatin1(key)

/** The string of the first bytes. */
export const prefixToLatin1 = (bytes: Uint8Array, length: number): string => {
  if (bytes.length > MAX_ON_HEAP_BYTES) return latin1Slice.call(bytes, 0, length)
  scratch.set(bytes)
  return latin1Slice.call(scratch, 0, length)
}

/** Bytes, or the first of them, as hexadecimal digits. */
export const toHex = (bytes: Uint8Array, length = bytes.length): string => {
  if (bytes.length > MAX_ON_HEAP_BYTES) return hexSlice.call(bytes, 0, length)
  scratch.set(bytes)
  return hexSlice.call(scratch, 0, length)
}

/** Some of the bytes, for who changes neither: a view of a short array would move it out of the heap. */
export const readonlySlice = (bytes: Uint8Array, begin: number, end = bytes.length): Uint8Array => {
  if (begin === 0 && end >= bytes.length) return bytes
  return bytes.length > MAX_ON_HEAP_BYTES ? bytes.subarray(begin, end) : bytes.slice(begin, end)
}

/** Thirty-two bits of a key (FNV-1a): for telling keys apart that are few, and for spreading what belongs to them. */
export const hash = (text: string, seed = 0x811c9dc5): number => {
  let h = seed
  for (let i = 0; i < text.length; i++) h = Math.imul(h ^ text.charCodeAt(i), 0x01000193)
  return h >>> 0
}

/** The key of a string. */
export const fromLatin1 = (latin1: string): Uint8Array => {
  const bytes = new Uint8Array(latin1.length)
  for (let i = 0; i < latin1.length; i++) bytes[i] = latin1.charCodeAt(i)
  return bytes
}

/** The smallest key after a key. */
export const keyAfter = (key: Uint8Array): Uint8Array => {
  const out = new Uint8Array(key.length + 1)
  out.set(key)
  return out
}

/** The range that holds one key alone. Most are asked for their text and not for their end, which is made when it is. */
export class SingleKeyRange implements KeyRange {
  readonly begin: Uint8Array
  readonly latin1: string

  constructor(key: Uint8Array, latin1: string) {
    this.begin = key
    this.latin1 = latin1
  }

  get end(): Uint8Array {
    return keyAfter(this.begin)
  }
}

export const singleKeyRange = (key: Uint8Array): SingleKeyRange => new SingleKeyRange(key, toLatin1(key))

/** Writes an integer, big-endian. A `DataView` would move a short array out of the heap, which costs more. */
export const writeUint32 = (bytes: Uint8Array, offset: number, value: number): void => {
  bytes[offset] = value >>> 24
  bytes[offset + 1] = value >>> 16
  bytes[offset + 2] = value >>> 8
  bytes[offset + 3] = value
}

export const readUint32 = (bytes: Uint8Array, offset: number): number =>
  ((bytes[offset]! << 24) | (bytes[offset + 1]! << 16) | (bytes[offset + 2]! << 8) | bytes[offset + 3]!) >>> 0

const scratchView = new DataView(new ArrayBuffer(8))

/** A view of up to eight bytes from a place on, until the next call: for numbers that are no short integers. */
export const viewAt = (bytes: Uint8Array, offset: number, length = 8): DataView => {
  for (let i = 0; i < length; i++) scratchView.setUint8(i, bytes[offset + i]!)
  return scratchView
}

export const writeUint16 = (bytes: Uint8Array, offset: number, value: number): void => {
  bytes[offset] = value >>> 8
  bytes[offset + 1] = value
}

/**
 * What somebody keeps for long: a copy of a piece of a longer buffer, all of which would be kept with it. Who asks a short
 * array for its buffer moves it out of the heap.
 */
export const detach = (bytes: Uint8Array): Uint8Array =>
  bytes.length > MAX_ON_HEAP_BYTES && bytes.buffer.byteLength === bytes.length ? bytes : new Uint8Array(bytes)

/** A value as a store keeps it in memory. */
export type CompactValue = Uint8Array | string

/** Up to this length a copy at each read costs less than a buffer of its own, which the system has to give and take back. */
const MAX_COMPACT_STRING_BYTES = 1_024

const NO_BYTES = new Uint8Array(0)

/** What is kept of a value, so that no longer buffer is kept with it. */
export const toCompact = (bytes: Uint8Array): CompactValue => {
  if (bytes.length === 0) return NO_BYTES
  return bytes.length > MAX_ON_HEAP_BYTES && bytes.length <= MAX_COMPACT_STRING_BYTES ? prefixToLatin1(bytes, bytes.length) : detach(bytes)
}

/** The value again, as `reserve` makes them. */
export const fromCompact = (compact: CompactValue): Uint8Array => {
  if (typeof compact !== "string") return compact
  const bytes = allocUnsafe(compact.length)
  latin1Write.call(bytes, compact, 0, compact.length)
  return bytes
}

/**
 * Bytes for whoever writes all of them: longer ones are pieces of a pool, and hold what was there before. They are not
 * for users, nor for keeping.
 */
export const allocUnsafe = (length: number): Uint8Array => {
  if (length <= MAX_ON_HEAP_BYTES) return new Uint8Array(length)
  const { buffer, byteOffset } = Buffer.allocUnsafe(length)
  return new Uint8Array(buffer, byteOffset, length)
}

/** A copy of the first bytes of a buffer, as `reserve` makes them. */
export const copyPrefix = (buffer: Buffer, length: number): Uint8Array => {
  const copy = allocUnsafe(length)
  if (length > MAX_ON_HEAP_BYTES) buffer.copy(copy, 0, 0, length)
  else for (let i = 0; i < length; i++) copy[i] = buffer[i]!
  return copy
}

/** Two byte strings, one after the other. */
export const concat = (a: Uint8Array, b: Uint8Array): Uint8Array => {
  const out = allocUnsafe(a.length + b.length)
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
