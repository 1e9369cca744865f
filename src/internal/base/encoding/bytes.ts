/**
 * Converts, allocates and copies byte arrays on hot paths.
 *
 * Keys are often converted to latin1 strings. A latin1 string has one code unit per byte, so it sorts like the bytes
 * and can be used as a `Map` key.
 */

/**
 * Maximum size of a typed array that V8 stores on its heap. V8 moves such an array off the heap when code passes it to
 * a native function, creates a view of it or reads its `buffer`. The move costs more than copying the array.
 */
const MAX_ON_HEAP_BYTES = 64

/** Up to this length, copying an array costs less than creating a view of it. */
const MAX_CHEAP_COPY_BYTES = 256

/** Off-heap buffer into which a short array is copied before a native call. */
const scratch = Buffer.allocUnsafeSlow(MAX_CHEAP_COPY_BYTES)

const asBuffer = (bytes: Uint8Array): Buffer => Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length)

/** Returns a `Buffer` that starts with `bytes`. It is valid until the next call. */
const toReadable = (bytes: Uint8Array): Buffer => {
  if (bytes.length > MAX_CHEAP_COPY_BYTES) return asBuffer(bytes)
  scratch.set(bytes)
  return scratch
}

/** A constructor that returns its argument, so that a subclass adds its fields to an existing object. */
const IdentityConstructor = function(target: object) {
  return target
} as unknown as new(target: object) => object

/**
 * Caches a key's latin1 string in a private field, which is invisible to other code and much faster than
 * `defineProperty`. It saves a noticeable part of a call's CPU time (`docs/decisions/0077-fast-paths.md`).
 */
class InternedKey extends IdentityConstructor {
  readonly #latin1: string

  constructor(key: Uint8Array, latin1: string) {
    super(key)
    this.#latin1 = latin1
  }

  static readonly toLatin1 = (key: Uint8Array): string =>
    #latin1 in key ? (key as InternedKey).#latin1 : sliceToLatin1(key, 0, key.length)
}

/**
 * Caches the latin1 string on a frequently used key, so that map lookups reuse the string and its hash. The key must
 * not be interned already, and must never be modified.
 */
export const intern = (key: Uint8Array, latin1 = sliceToLatin1(key, 0, key.length)): Uint8Array =>
  new InternedKey(key, latin1) as unknown as Uint8Array

/** Returns a key as a latin1 string. */
export const { toLatin1 } = InternedKey

/** Returns the first `length` bytes as a latin1 string. */
export const prefixToLatin1 = (bytes: Uint8Array, length: number): string => sliceToLatin1(bytes, 0, length)

export const sliceToLatin1 = (bytes: Uint8Array, begin: number, end: number): string =>
  toReadable(bytes).toString("latin1", begin, Math.min(end, bytes.length))

/** Returns the first `length` bytes, by default all, as a hexadecimal string. */
export const toHex = (bytes: Uint8Array, length = bytes.length): string => toReadable(bytes).toString("hex", 0, length)

/** Decodes a valid hexadecimal string. */
export const fromHex = (hex: string): Uint8Array => {
  const length = hex.length >>> 1
  if (length <= MAX_ON_HEAP_BYTES) return copyPrefix(scratch, scratch.write(hex, 0, length, "hex"))
  const bytes = new Uint8Array(length)
  asBuffer(bytes).write(hex, "hex")
  return bytes
}

/** Returns a slice that may share memory with `bytes`, so the caller must modify neither. Short arrays are copied. */
export const readonlySlice = (bytes: Uint8Array, begin: number, end = bytes.length): Uint8Array => {
  if (begin === 0 && end >= bytes.length) return bytes
  return bytes.length > MAX_ON_HEAP_BYTES ? bytes.subarray(begin, end) : bytes.slice(begin, end)
}

/** Returns the bytes of a latin1 string. */
export const fromLatin1 = (latin1: string): Uint8Array => {
  const bytes = new Uint8Array(latin1.length)
  for (let i = 0; i < latin1.length; i++) bytes[i] = latin1.charCodeAt(i)
  return bytes
}

/**
 * Returns an array that is safe to retain. A view is copied, because it would keep its whole backing buffer alive.
 * Short arrays are always copied, because inspecting their `buffer` would move them off the heap.
 */
export const detach = (bytes: Uint8Array): Uint8Array =>
  bytes.length > MAX_ON_HEAP_BYTES && bytes.buffer.byteLength === bytes.length ? bytes : new Uint8Array(bytes)

/** A value in the form in which a backend retains it in memory. */
export type CompactValue = Uint8Array | string

/**
 * Maximum size of a value that is retained as a latin1 string. Up to this size, a copy per read is cheaper than
 * allocating and freeing a dedicated off-heap buffer.
 */
const MAX_COMPACT_STRING_BYTES = 1_024

const NO_BYTES = new Uint8Array(0)

/** Converts a value to a form that does not keep a larger backing buffer alive. */
export const toCompact = (bytes: Uint8Array): CompactValue => {
  if (bytes.length === 0) return NO_BYTES
  return bytes.length > MAX_ON_HEAP_BYTES && bytes.length <= MAX_COMPACT_STRING_BYTES
    ? prefixToLatin1(bytes, bytes.length)
    : detach(bytes)
}

/** Converts a compact value back to bytes. The result may be pooled memory (see `allocUnsafe`). */
export const fromCompact = (compact: CompactValue): Uint8Array => {
  if (typeof compact !== "string") return compact
  const bytes = allocUnsafe(compact.length)
  asBuffer(bytes).write(compact, "latin1")
  return bytes
}

/** A view keeps its whole pool alive, so a pool is small. */
const POOL_BYTES = 8_192

let pool = new ArrayBuffer(0)
let poolOffset = 0

/**
 * Allocates an array that the caller must fill completely. Long arrays are uninitialized views of a pool, because a
 * buffer of their own is slow to allocate and to free. They must not be retained or passed to application code.
 */
export const allocUnsafe = (length: number): Uint8Array => {
  if (length <= MAX_ON_HEAP_BYTES) return new Uint8Array(length)
  if (length > POOL_BYTES / 2) return new Uint8Array(Buffer.allocUnsafeSlow(length).buffer, 0, length)
  if (poolOffset + length > pool.byteLength) {
    pool = Buffer.allocUnsafeSlow(POOL_BYTES).buffer
    poolOffset = 0
  }
  poolOffset += length
  return new Uint8Array(pool, poolOffset - length, length)
}

/** Copies the first `length` bytes of a buffer. The result may be pooled memory (see `allocUnsafe`). */
export const copyPrefix = (buffer: Uint8Array, length: number): Uint8Array => {
  const copy = allocUnsafe(length)
  if (length > MAX_CHEAP_COPY_BYTES) copy.set(new Uint8Array(buffer.buffer, buffer.byteOffset, length))
  else for (let i = 0; i < length; i++) copy[i] = buffer[i]!
  return copy
}

/** Concatenates two arrays. The result may be pooled memory (see `allocUnsafe`). */
export const concat = (a: Uint8Array, b: Uint8Array): Uint8Array => {
  const out = allocUnsafe(a.length + b.length)
  out.set(a)
  out.set(b, a.length)
  return out
}

/**
 * Concatenates arrays. A single part is returned without a copy, so the caller must not modify the parts or the result.
 */
export const concatAll = (parts: ReadonlyArray<Uint8Array>): Uint8Array =>
  parts.length === 1 ? parts[0]! : new Uint8Array(Buffer.concat(parts))
