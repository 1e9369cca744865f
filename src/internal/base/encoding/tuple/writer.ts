/**
 * Packs tuples into bytes. One growable buffer is reused between calls and the result is copied out of it, so packing a
 * small tuple allocates little more than its result.
 *
 * Invariants:
 * 1. A call owns its writer from `acquireWriter` to `finish`. If a getter on the caller's array packs another tuple,
 *    that nested call allocates a new writer.
 * 2. A call that throws does not release its writer. The next call allocates a new one.
 * 3. A buffer larger than `MAX_POOLED_BUFFER_BYTES` is not reused.
 * 4. Whenever writing can fail, `path[0..depth]` is the position of the current element.
 */
import * as Hex from "effect/encoding/Hex"
import * as Result from "effect/Result"
import { isBytes } from "../../platform/realms.ts"
import {
  assertBytes,
  canonicalNanBits32,
  canonicalNanBits64,
  Code,
  describeType,
  Double,
  escapeByte,
  Float,
  intrinsicLength,
  invalidArgument,
  maximumDepth,
  maximumIntegerBytes,
  maximumPackedBytes,
  sortableFlip,
  TupleError,
  tupleError,
  type TupleErrorReason,
  Uuid,
  Versionstamp
} from "./element.ts"

// Large enough for any key: a key has at most 10,000 bytes, and a byte string reserves twice its size.
const MAX_POOLED_BUFFER_BYTES = 65_536
const INITIAL_BUFFER_BYTES = 1_024

// The smallest magnitude that cannot be encoded.
const integerLimit = 1n << BigInt(8 * maximumIntegerBytes)

const twoTo32 = 0x1_0000_0000

interface Writer {
  bytes: Uint8Array<ArrayBuffer>
  length: number
  readonly path: Array<number>
  stampAllowed: boolean
  // Offset of the incomplete versionstamp's 10 bytes, or -1 if there is none.
  stampOffset: number
}

const view = new DataView(new ArrayBuffer(8))

let pooledWriter: Writer | undefined

const acquireWriter = ({ stampAllowed }: { readonly stampAllowed: boolean }): Writer => {
  const writer = pooledWriter ??
    { bytes: new Uint8Array(INITIAL_BUFFER_BYTES), length: 0, path: [], stampAllowed, stampOffset: -1 }
  // A getter on the caller's array can pack another tuple, and that nested call needs a writer of its own.
  pooledWriter = undefined
  writer.length = 0
  writer.stampAllowed = stampAllowed
  writer.stampOffset = -1
  return writer
}

/** Copies the first `length` bytes out of the writer's buffer. */
type Copy = (buffer: Uint8Array, length: number) => Uint8Array

const finish = (writer: Writer, copy?: Copy): Uint8Array => {
  if (writer.length > maximumPackedBytes) throw tooLarge()
  const result = copy?.(writer.bytes, writer.length) ?? writer.bytes.slice(0, writer.length)
  // A large buffer is not reused, because the pool would keep its memory forever.
  if (writer.bytes.length <= MAX_POOLED_BUFFER_BYTES) pooledWriter = writer
  return result
}

const tooLarge = (): TupleError =>
  tupleError("TooLarge", `the packed tuple would exceed ${maximumPackedBytes} bytes, the size limit of a transaction`)

const fail = (writer: Writer, depth: number, reason: TupleErrorReason, problem: string): TupleError => {
  const path = writer.path.slice(0, depth + 1)
  return new TupleError({ reason, message: `the tuple element at [${path.join(", ")}] ${problem}`, path })
}

const ensureCapacity = (writer: Writer, extra: number): void => {
  const needed = writer.length + extra
  if (needed <= writer.bytes.length) return
  if (writer.length > maximumPackedBytes) throw tooLarge()
  const grown = new Uint8Array(Math.max(needed, writer.bytes.length * 2))
  grown.set(writer.bytes.subarray(0, writer.length))
  writer.bytes = grown
}

/** Packs a tuple, which must not contain an incomplete versionstamp. Without `copy`, the result has its own memory. */
export const packTuple = (tuple: unknown, prefix: Uint8Array | undefined, copy?: Copy): Uint8Array => {
  const writer = acquireWriter({ stampAllowed: false })
  writeAll(writer, tuple, prefix)
  return finish(writer, copy)
}

/**
 * Packs a tuple, which must contain exactly one incomplete versionstamp: a placeholder that the store fills in at the
 * commit. `position` is its offset.
 */
export const packStampedTuple = (
  tuple: unknown,
  prefix?: Uint8Array
): { readonly bytes: Uint8Array; readonly position: number } => {
  const writer = acquireWriter({ stampAllowed: true })
  writeAll(writer, tuple, prefix)
  const position = writer.stampOffset
  if (position === -1) {
    const message = "the tuple contains no incomplete versionstamp. Add one with Versionstamp.incomplete(), or use pack"
    throw tupleError("IncompleteVersionstamp", message)
  }
  return { bytes: finish(writer), position }
}

const writeAll = (writer: Writer, tuple: unknown, prefix: Uint8Array | undefined): void => {
  if (!Array.isArray(tuple)) {
    throw invalidArgument(
      `a tuple must be an array of elements, got ${describeType(tuple)}. Wrap the value in an array`
    )
  }
  if (prefix !== undefined) {
    assertBytes(prefix, "the prefix")
    const length = intrinsicLength(prefix)
    if (length > maximumPackedBytes) throw tooLarge()
    ensureCapacity(writer, length)
    writer.bytes.set(prefix, 0)
    writer.length = length
  }
  for (let i = 0; i < tuple.length; i++) {
    writer.path[0] = i
    // `at` avoids a V8 side effect: with `tuple[i]`, V8 would first convert each array of numbers to a more general
    // internal representation (elements kind).
    writeElement(writer, tuple.at(i), 0)
  }
}

const writeElement = (writer: Writer, element: unknown, depth: number): void => {
  if (typeof element === "string") return writeString(writer, element, depth)
  if (typeof element === "number") {
    return Number.isSafeInteger(element) ? writeSafeInteger(writer, element) : writeDouble(writer, element)
  }
  if (typeof element === "bigint") return writeBigInt(writer, element, depth)
  if (typeof element === "boolean") return writeCode(writer, element ? Code.true : Code.false)
  if (element === null) return writeNull(writer, depth)
  if (isBytes(element)) return writeBytes(writer, Code.bytes, element)
  if (Array.isArray(element)) return writeNested(writer, element, depth)
  if (element instanceof Versionstamp) return writeVersionstamp(writer, element, depth)
  if (element instanceof Uuid) return writeFixed(writer, Code.uuid, element.bytes)
  if (element instanceof Double) return writeDouble(writer, element.value, element.nanBits)
  if (element instanceof Float) return writeFloat(writer, element)
  throw fail(writer, depth, "UnsupportedElement", `is ${describeType(element)}. ${SUPPORTED}`)
}

const SUPPORTED = "A tuple can contain null, booleans, numbers, bigints, strings, Uint8Arrays, tuples, " +
  "Tuple.Float, Tuple.Double, Tuple.Uuid and Tuple.Versionstamp"

const writeCode = (writer: Writer, code: number): void => {
  ensureCapacity(writer, 1)
  writer.bytes[writer.length++] = code
}

// A bare 0x00 terminates a nested tuple, so null is escaped inside one.
const writeNull = (writer: Writer, depth: number): void => {
  writeCode(writer, Code.null)
  if (depth > 0) writeCode(writer, escapeByte)
}

const writeNested = (writer: Writer, tuple: ReadonlyArray<unknown>, depth: number): void => {
  if (depth === maximumDepth) {
    const advice = "Flatten the tuple, and check that it does not contain itself"
    throw fail(writer, depth, "NestedTooDeep", `is nested more than ${maximumDepth} levels deep. ${advice}`)
  }
  writeCode(writer, Code.nested)
  for (let i = 0; i < tuple.length; i++) {
    // An error reports this path as the position of the element.
    writer.path[depth + 1] = i
    writeElement(writer, tuple[i], depth + 1)
  }
  writeCode(writer, 0x00)
}

const writeBytes = (writer: Writer, code: number, element: Uint8Array): void => {
  const size = element.length
  if (size > maximumPackedBytes) throw tooLarge()
  ensureCapacity(writer, size * 2 + 2)
  const out = writer.bytes
  let offset = writer.length
  out[offset++] = code
  for (let i = 0; i < size; i++) {
    const byte = element[i]!
    out[offset++] = byte
    if (byte === 0) out[offset++] = escapeByte
  }
  out[offset++] = 0x00
  writer.length = offset
}

// A string of ASCII characters other than NUL is written in a loop, which is faster than calling the native encoder.
const writeString = (writer: Writer, element: string, depth: number): void => {
  const size = element.length
  if (size > maximumPackedBytes) throw tooLarge()
  ensureCapacity(writer, size + 2)
  const out = writer.bytes
  let offset = writer.length
  out[offset++] = Code.string
  for (let i = 0; i < size; i++) {
    const unit = element.charCodeAt(i)
    if (unit === 0 || unit >= 0x80) return writeEncodedString(writer, element, depth)
    out[offset++] = unit
  }
  out[offset++] = 0x00
  writer.length = offset
}

const utf8 = new TextEncoder()

const writeEncodedString = (writer: Writer, element: string, depth: number): void => {
  if (element.isWellFormed()) return writeBytes(writer, Code.string, utf8.encode(element))
  const problem = `is a string with a lone surrogate at index ${element.search(/\p{Surrogate}/u)}, which cannot be ` +
    "encoded as UTF-8. Fix it with toWellFormed(), or store it as bytes"
  throw fail(writer, depth, "LoneSurrogate", problem)
}

const writeSafeInteger = (writer: Writer, element: number): void => {
  const magnitude = element < 0 ? -element : element
  const low = magnitude >>> 0
  writeInteger(writer, (magnitude - low) / twoTo32, low, element < 0)
}

// Writes an integer of up to 8 bytes, given the high and low 32 bits of its magnitude.
const writeInteger = (writer: Writer, high: number, low: number, negative: boolean): void => {
  ensureCapacity(writer, 9)
  const size = high === 0 ? byteSize(low) : 4 + byteSize(high)
  const out = writer.bytes
  const flip = negative ? 0xff : 0
  let offset = writer.length
  out[offset++] = Code.integerZero + (negative ? -size : size)
  // The bytes are big-endian: first those of `high`, if the size exceeds four, and then those of `low`.
  for (let shift = (size - 5) * 8; shift >= 0; shift -= 8) out[offset++] = (high >>> shift) ^ flip
  for (let shift = (Math.min(size, 4) - 1) * 8; shift >= 0; shift -= 8) out[offset++] = (low >>> shift) ^ flip
  writer.length = offset
}

// The number of bytes of an unsigned 32-bit integer, without leading zeros.
const byteSize = (half: number): number => {
  if (half === 0) return 0
  if (half < 0x100) return 1
  if (half < 0x10000) return 2
  return half < 0x1000000 ? 3 : 4
}

const writeBigInt = (writer: Writer, element: bigint, depth: number): void => {
  const negative = element < 0n
  const magnitude = negative ? -element : element
  if (magnitude <= 0xffffffffffffffffn) {
    return writeInteger(writer, Number(magnitude >> 32n), Number(magnitude & 0xffffffffn), negative)
  }
  if (magnitude >= integerLimit) {
    const problem = `is an integer of more than ${maximumIntegerBytes} bytes. Store it as bytes or as a string`
    throw fail(writer, depth, "IntegerTooLarge", problem)
  }
  const digits = magnitude.toString(16)
  const bytes = Result.getOrThrow(Hex.decode(digits.length % 2 === 0 ? digits : `0${digits}`))
  const flipped = Uint8Array.of(bytes.length, ...bytes).map((byte) => negative ? ~byte : byte)
  writeFixed(writer, negative ? Code.negativeIntegerEnd : Code.positiveIntegerEnd, flipped)
}

const writeDouble = (writer: Writer, value: number, nanBits = canonicalNanBits64): void => {
  // The engine may use any bit pattern for NaN, so the bits are written explicitly.
  if (Number.isNaN(value)) view.setBigUint64(0, nanBits)
  else view.setFloat64(0, value)
  writeSortable(writer, Code.double, 8)
}

// Writes the IEEE 754 number in `view`. It sorts as bytes once its sign bit is flipped, or all bits if it is negative.
const writeSortable = (writer: Writer, code: number, size: 4 | 8): void => {
  ensureCapacity(writer, size + 1)
  const out = writer.bytes
  const isNegative = view.getUint8(0) >= 0x80
  out[writer.length++] = code
  for (let i = 0; i < size; i++) out[writer.length++] = view.getUint8(i) ^ sortableFlip(i, isNegative)
}

const writeFloat = (writer: Writer, { nanBits = canonicalNanBits32, value }: Float): void => {
  if (Number.isNaN(value)) view.setUint32(0, nanBits)
  else view.setFloat32(0, value)
  writeSortable(writer, Code.float, 4)
}

const writeFixed = (writer: Writer, code: number, bytes: Uint8Array): void => {
  const size = bytes.length
  ensureCapacity(writer, size + 1)
  const out = writer.bytes
  let offset = writer.length
  out[offset++] = code
  for (let i = 0; i < size; i++) out[offset++] = bytes[i]!
  writer.length = offset
}

const writeVersionstamp = (writer: Writer, element: Versionstamp, depth: number): void => {
  if (!element.isComplete) {
    const reject = (problem: string) => fail(writer, depth, "IncompleteVersionstamp", problem)
    if (!writer.stampAllowed) {
      throw reject("is an incomplete versionstamp, which only setVersionstampedKey and setVersionstampedValue accept")
    }
    if (writer.stampOffset !== -1) throw reject("is a second incomplete versionstamp. A tuple can contain only one")
    writer.stampOffset = writer.length + 1
  }
  writeFixed(writer, Code.versionstamp, element.bytes)
  ensureCapacity(writer, 2)
  writer.bytes[writer.length++] = element.userVersion >>> 8
  writer.bytes[writer.length++] = element.userVersion
}
