/**
 * Unpacks tuples from untrusted bytes. Only the canonical encoding is accepted, so packing the result reproduces the
 * input. Any other input throws a `TupleError` with the offset of the problem.
 *
 * Invariants:
 * 1. No byte at or after `end` is read. Each element checks the remaining length first.
 * 2. `offset` only increases and each element consumes at least one byte, so unpacking terminates.
 * 3. Stack depth is bounded by `maximumDepth`, and allocation is bounded by the input size.
 * 4. Elements share no memory with the input.
 */
import {
  assertBytes,
  canonicalNanBits64,
  Code,
  Double,
  type Element,
  escapeByte,
  Float,
  invalidArgument,
  maximumDepth,
  sortableFlip,
  TupleError,
  type TupleErrorReason,
  Uuid,
  Versionstamp
} from "./element.ts"

interface Reader {
  readonly bytes: Uint8Array
  readonly end: number
  offset: number
  hasIncompleteStamp: boolean
}

const view = new DataView(new ArrayBuffer(8))

const twoTo32 = 0x1_0000_0000

/** Unpacks all elements from `offset` to the end of `bytes`. */
export const unpackTuple = (bytes: unknown, offset: number): Array<Element> => {
  assertBytes(bytes, "a packed tuple")
  if (!Number.isInteger(offset) || offset < 0 || offset > bytes.length) {
    throw invalidArgument(`the offset must be an integer from 0 to ${bytes.length}, the length of the input`)
  }
  const reader: Reader = { bytes, end: bytes.length, offset, hasIncompleteStamp: false }
  const elements: Array<Element> = []
  while (reader.offset < reader.end) elements.push(readElement(reader, 0))
  return elements
}

/**
 * Unpacks `count` elements from `offset`, and ignores the bytes that follow them. Returns the elements and the offset of
 * those bytes, or `undefined` if the input is malformed or has fewer elements.
 */
export const unpackLeading = (
  bytes: Uint8Array,
  offset: number,
  count: number
): { readonly elements: Array<Element>; readonly offset: number } | undefined => {
  const reader: Reader = { bytes, end: bytes.length, offset, hasIncompleteStamp: false }
  const elements: Array<Element> = []
  try {
    while (elements.length < count) {
      if (reader.offset >= reader.end) return undefined
      elements.push(readElement(reader, 0))
    }
  } catch (error) {
    if (error instanceof TupleError) return undefined
    throw error
  }
  return { elements, offset: reader.offset }
}

const fail = (offset: number, problem: string, reason: TupleErrorReason = "MalformedBytes"): TupleError =>
  new TupleError({ reason, message: `invalid packed tuple: ${problem} at offset ${offset}`, path: [], offset })

// A null in a nested tuple has another encoding, which `readNested` reads itself.
const readElement = (reader: Reader, depth: number): Element => {
  const start = reader.offset++
  const code = reader.bytes[start]!
  if (code > Code.negativeIntegerEnd && code < Code.positiveIntegerEnd) {
    return readInteger(reader, start, code - Code.integerZero)
  }
  switch (code) {
    case Code.string:
      return readString(reader, start)
    case Code.bytes:
      return readBytes(reader, start, "byte string")
    case Code.nested:
      return readNested(reader, start, depth)
    case Code.null:
      return null
    case Code.false:
      return false
    case Code.true:
      return true
    case Code.double:
      return readDouble(reader, start)
    case Code.float:
      return Float.fromBits(readSortable(reader, start, 4).getUint32(0))
    case Code.uuid:
      return new Uuid(readFixedBytes(reader, start, 16))
    case Code.versionstamp:
      return readVersionstamp(reader, start)
    case Code.negativeIntegerEnd:
    case Code.positiveIntegerEnd:
      return readLargeInteger(reader, start, code === Code.negativeIntegerEnd)
  }
  throw fail(start, `unknown type code 0x${code.toString(16).padStart(2, "0")}`)
}

const readNested = (reader: Reader, start: number, depth: number): Array<Element> => {
  if (depth === maximumDepth) {
    throw fail(start, `a tuple is nested more than ${maximumDepth} levels deep`, "NestedTooDeep")
  }
  const { bytes, end } = reader
  const elements: Array<Element> = []
  while (reader.offset < end) {
    if (bytes[reader.offset] !== 0x00) {
      elements.push(readElement(reader, depth + 1))
    } else if (reader.offset + 1 < end && bytes[reader.offset + 1] === escapeByte) {
      reader.offset += 2
      elements.push(null)
    } else {
      reader.offset++
      return elements
    }
  }
  throw fail(start, "unterminated nested tuple")
}

const advance = (reader: Reader, start: number, size: number): number => {
  const position = reader.offset
  if (reader.end - position < size) throw fail(start, `truncated element of ${size} bytes`)
  reader.offset = position + size
  return position
}

const readFixedBytes = (reader: Reader, start: number, size: number): Uint8Array => {
  const position = advance(reader, start, size)
  return reader.bytes.slice(position, position + size)
}

// Copies the bytes from `from` to `to`, removing escape bytes.
const unescape = (bytes: Uint8Array, from: number, to: number, escapes: number): Uint8Array<ArrayBuffer> => {
  const result = new Uint8Array(to - from - escapes)
  for (let i = from, position = 0; i < to; i++) {
    const byte = bytes[i]!
    result[position++] = byte
    if (byte === 0) i++
  }
  return result
}

const readBytes = (reader: Reader, start: number, kind: "string" | "byte string"): Uint8Array => {
  const { bytes, end } = reader
  const from = reader.offset
  let escapes = 0
  for (let i = from; i < end; i++) {
    if (bytes[i] !== 0x00) continue
    if (i + 1 < end && bytes[i + 1] === escapeByte) {
      escapes++
      i++
    } else {
      reader.offset = i + 1
      return unescape(bytes, from, i, escapes)
    }
  }
  throw fail(start, `unterminated ${kind}`)
}

const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true })

// A string of ASCII characters other than NUL is read in a loop, which is faster than calling the native decoder.
const readString = (reader: Reader, start: number): string => {
  const { bytes, end } = reader
  let text = ""
  let position = reader.offset
  while (position < end && bytes[position]! > 0 && bytes[position]! < 0x80) {
    text += String.fromCharCode(bytes[position]!)
    position++
  }
  if (bytes[position] === 0x00 && bytes[position + 1] !== escapeByte) {
    reader.offset = position + 1
    return text
  }
  const encoded = readBytes(reader, start, "string")
  try {
    return utf8.decode(encoded)
  } catch {
    throw fail(start, "invalid UTF-8 string")
  }
}

// `size` is negative for negative integers.
const readInteger = (reader: Reader, start: number, size: number): number | bigint => {
  if (size === 0) return 0
  const negative = size < 0
  const length = negative ? -size : size
  const flip = negative ? 0xff : 0
  const { bytes } = reader
  let position = advance(reader, start, length)
  const to = position + length
  if (bytes[position] === flip) throw fail(start, "non-minimal integer encoding")
  let high = 0
  let low = 0
  for (; position < to - 4; position++) high = high * 256 + (bytes[position]! ^ flip)
  for (; position < to; position++) low = low * 256 + (bytes[position]! ^ flip)
  const magnitude = high * twoTo32 + low
  if (magnitude <= Number.MAX_SAFE_INTEGER) return negative ? -magnitude : magnitude
  const large = (BigInt(high) << 32n) | BigInt(low)
  return negative ? -large : large
}

const readLargeInteger = (reader: Reader, start: number, negative: boolean): bigint => {
  const flip = negative ? 0xff : 0
  const { bytes } = reader
  const length = bytes[advance(reader, start, 1)]! ^ flip
  const from = advance(reader, start, length)
  if (length <= 8 || bytes[from] === flip) throw fail(start, "non-minimal integer encoding")
  let digits = "0x"
  for (let i = from; i < from + length; i++) digits += (bytes[i]! ^ flip).toString(16).padStart(2, "0")
  const magnitude = BigInt(digits)
  return negative ? -magnitude : magnitude
}

/** Copies an IEEE 754 number to `view`, and undoes the flips of `writeSortable` in `writer.ts`. */
const readSortable = (reader: Reader, start: number, size: 4 | 8): DataView => {
  const position = advance(reader, start, size)
  const isNegative = reader.bytes[position]! < 0x80
  for (let i = 0; i < size; i++) {
    view.setUint8(i, reader.bytes[position + i]! ^ sortableFlip(i, isNegative))
  }
  return view
}

const readDouble = (reader: Reader, start: number): number | Double => {
  const value = readSortable(reader, start, 8).getFloat64(0)
  // Wrap the value if a plain number would pack differently: as an integer, or as the canonical NaN.
  if (Number.isSafeInteger(value)) return new Double(value)
  if (!Number.isNaN(value)) return value
  const bits = view.getBigUint64(0)
  return bits === canonicalNanBits64 ? value : Double.fromBits(bits)
}

const readVersionstamp = (reader: Reader, start: number): Versionstamp => {
  const stamp = readFixedBytes(reader, start, 10)
  const position = advance(reader, start, 2)
  const element = new Versionstamp(stamp, (reader.bytes[position]! << 8) | reader.bytes[position + 1]!)
  if (!element.isComplete) {
    if (reader.hasIncompleteStamp) throw fail(start, "more than one incomplete versionstamp")
    reader.hasIncompleteStamp = true
  }
  return element
}
