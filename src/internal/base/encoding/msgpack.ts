/**
 * Lossless MessagePack encoding of JSON values and byte arrays. A round trip preserves `-0`, the key `"__proto__"` and
 * the order of entries. A string with a lone surrogate is an extension value that holds WTF-8, the variant of UTF-8
 * that can encode one. A value that cannot be preserved, such as a class instance, is rejected.
 *
 * The decoder accepts these types in any MessagePack width. It rejects truncated input, trailing bytes, invalid UTF-8,
 * non-string and duplicate keys, integers outside the safe range, and all other types. It checks each declared length
 * against the remaining input before it allocates.
 */
import { isBytes, isPlainObject } from "../platform/realms.ts"
import * as Bytes from "./bytes.ts"
import { CodecError, MAX_DEPTH, type Path, TooDeep } from "./codecError.ts"
import { readUint32, viewAt, writeUint32 } from "./fixedWidth.ts"
import { intrinsicLength } from "./tuple/element.ts"
import { decodeWtf8, encodeWtf8 } from "./wtf8.ts"

/** Size of the buffer that is reused between calls. Most values fit in it. */
const POOLED_BUFFER_BYTES = 4_096

/** Maximum length of an ASCII string that is written in a loop, which is faster than calling the native encoder. */
const MAX_SHORT_STRING_CHARS = 64

/** Maximum size of a string that is checked for being ASCII, because reading it as latin1 is faster than decoding UTF-8. */
const MAX_SHORT_STRING_BYTES = 64

/** The bytes of the longest header of an array. */
const MAX_ARRAY_HEADER_BYTES = 5

/** The extension type of a string with a lone surrogate. It is always written in the `ext 32` format. */
const WTF8_EXTENSION = 0x57

const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true })

export const NO_PATH: Path = []

/**
 * The reusable writer, or `undefined` while it is in use. A getter on the value being encoded can call the encoder
 * again, and that nested call needs a writer of its own.
 */
let pooledWriter: MsgpackWriter | undefined

/** Writes one value, which `finish` returns. Most code needs only `encodeMsgpack`. */
export class MsgpackWriter {
  buffer = Buffer.allocUnsafeSlow(POOLED_BUFFER_BYTES)
  offset = 0
  basePath = NO_PATH
  /** The path of the current value, relative to `basePath`, in its first `depth` elements. */
  readonly relativePath: Array<string | number> = []
  depth = 0

  /** Returns an empty writer. If writing throws, the writer is not reused. */
  static acquire(basePath = NO_PATH): MsgpackWriter {
    const writer = pooledWriter ?? new MsgpackWriter()
    pooledWriter = undefined
    writer.offset = 0
    writer.basePath = basePath
    return writer
  }

  /** Returns a copy of the output and releases the writer for reuse. */
  finish(): Uint8Array {
    const copy = Bytes.copyPrefix(this.buffer, this.offset)
    // oxlint-disable-next-line typescript/no-this-alias
    if (this.buffer.length === POOLED_BUFFER_BYTES) pooledWriter = this
    return copy
  }

  error(problem: string): CodecError {
    return new CodecError([...this.basePath, ...this.relativePath.slice(0, this.depth)], problem)
  }

  /** Reserves space, growing the buffer if necessary, and returns its offset. */
  reserve(bytes: number): number {
    const begin = this.offset
    this.offset += bytes
    if (this.offset > this.buffer.length) {
      const grown = Buffer.allocUnsafe(Math.max(this.offset, this.buffer.length * 2))
      this.buffer.copy(grown, 0, 0, begin)
      this.buffer = grown
    }
    return begin
  }

  byte(value: number): void {
    const position = this.reserve(1)
    this.buffer[position] = value
  }

  /**
   * Writes a type byte and a length. A length below `fixLimit` is packed into `fixType`. The other type bytes are those that
   * MessagePack defines for a length of 8, 16 and 32 bits, or 0 if the type has no such form.
   */
  header(fixType: number, fixLimit: number, type8: number, type16: number, type32: number, length: number): void {
    if (length < fixLimit) return this.byte(fixType | length)
    if (type8 !== 0 && length < 0x100) {
      const position = this.reserve(2)
      this.buffer[position] = type8
      this.buffer[position + 1] = length
    } else if (length < 0x10000) {
      const position = this.reserve(3)
      this.buffer[position] = type16
      this.buffer.writeUInt16BE(length, position + 1)
    } else {
      const position = this.reserve(5)
      this.buffer[position] = type32
      this.buffer.writeUInt32BE(length, position + 1)
    }
  }

  /** Writes a string if it is short and ASCII, and returns whether it did. */
  tryShortString(value: string): boolean {
    const length = value.length
    if (length > MAX_SHORT_STRING_CHARS) return false
    const { offset } = this
    this.header(0xa0, 32, 0xd9, 0xda, 0xdb, length)
    const position = this.reserve(length)
    for (let i = 0; i < length; i++) {
      const code = value.charCodeAt(i)
      if (code >= 0x80) {
        this.offset = offset
        return false
      }
      this.buffer[position + i] = code
    }
    return true
  }

  string(value: string): void {
    if (this.tryShortString(value)) return
    if (!value.isWellFormed()) return this.wtf8String(encodeWtf8(value))
    const length = Buffer.byteLength(value)
    this.header(0xa0, 32, 0xd9, 0xda, 0xdb, length)
    const position = this.reserve(length)
    this.buffer.write(value, position, length, "utf8")
  }

  wtf8String(bytes: Uint8Array): void {
    const position = this.reserve(6 + bytes.length)
    this.buffer[position] = 0xc9
    this.buffer.writeUInt32BE(bytes.length, position + 1)
    this.buffer[position + 5] = WTF8_EXTENSION
    this.buffer.set(bytes, position + 6)
  }

  number(value: number): void {
    if (Number.isInteger(value) && !Object.is(value, -0)) {
      if (value >= 0 && value < 0x80) return this.byte(value)
      if (value < 0 && value >= -32) return this.byte(value + 0x100)
      if (value >= -0x80000000 && value < 0x80000000) {
        const position = this.reserve(5)
        this.buffer[position] = 0xd2
        writeUint32(this.buffer, position + 1, value)
        return
      }
    }
    const position = this.reserve(9)
    this.buffer[position] = 0xcb
    this.buffer.writeDoubleBE(value, position + 1)
  }

  value(value: unknown): void {
    switch (typeof value) {
      case "string":
        return this.string(value)
      case "number":
        if (!Number.isFinite(value)) throw this.error(`a non-finite number cannot be stored: ${value}`)
        return this.number(value)
      case "boolean":
        return this.byte(value ? 0xc3 : 0xc2)
      case "object":
        if (value === null) return this.byte(0xc0)
        if (this.depth >= MAX_DEPTH) throw new TooDeep(this.basePath)
        if (Array.isArray(value)) return this.array(value)
        if (isBytes(value)) return this.bytes(value)
        if (isPlainObject(value)) return this.object(value)
    }
    throw this.error(`only JSON values and byte arrays can be stored, got ${Object.prototype.toString.call(value)}`)
  }

  bytes(value: Uint8Array): void {
    const length = intrinsicLength(value)
    this.header(0, 0, 0xc4, 0xc5, 0xc6, length)
    const position = this.reserve(length)
    this.buffer.set(value, position)
  }

  /** Writes a short part of `source` as a byte array. */
  byteRange(source: Uint8Array, begin: number, end: number): void {
    this.header(0, 0, 0xc4, 0xc5, 0xc6, end - begin)
    let position = this.reserve(end - begin)
    const { buffer } = this
    for (let i = begin; i < end; i++) buffer[position++] = source[i]!
  }

  /** Begins an array whose length is not known yet. Returns the function that ends it. */
  beginArray(): (length: number) => void {
    const begin = this.reserve(MAX_ARRAY_HEADER_BYTES)
    return (length) => {
      const end = this.offset
      this.offset = begin
      this.header(0x90, 16, 0, 0xdc, 0xdd, length)
      this.buffer.copyWithin(this.offset, begin + MAX_ARRAY_HEADER_BYTES, end)
      this.offset += end - begin - MAX_ARRAY_HEADER_BYTES
    }
  }

  /** Writes bytes that are not MessagePack, from a latin1 string. */
  raw(latin1: string): void {
    const position = this.reserve(latin1.length)
    for (let i = 0; i < latin1.length; i++) this.buffer[position + i] = latin1.charCodeAt(i)
  }

  array(value: ReadonlyArray<unknown>): void {
    this.header(0x90, 16, 0, 0xdc, 0xdd, value.length)
    const depth = this.depth++
    for (let i = 0; i < value.length; i++) {
      this.relativePath[depth] = i
      this.value(value[i])
    }
    this.depth--
  }

  object(value: Record<string, unknown>): void {
    const keys = Object.keys(value)
    this.header(0x80, 16, 0, 0xde, 0xdf, keys.length)
    const depth = this.depth++
    for (const key of keys) {
      this.relativePath[depth] = key
      this.string(key)
      this.value(value[key])
    }
    this.depth--
  }
}

/**
 * Encodes a JSON value as MessagePack. Throws a `CodecError`, relative to `path`, if the value cannot be encoded
 * without loss.
 */
export const encodeMsgpack = (data: unknown, path: Path): Uint8Array => {
  const writer = MsgpackWriter.acquire(path)
  writer.value(data)
  return writer.finish()
}

/** Whether the byte arrays in a decoded value are copies, or may be views of the input. */
export type ByteArrays = "copies" | "views"

/** Reads values, and throws a `CodecError` at `path` if they are malformed. Most code needs only `decodeMsgpack`. */
export class MsgpackReader {
  readonly bytes: Uint8Array
  readonly byteArrays: ByteArrays
  readonly path: Path
  offset = 0

  constructor(bytes: Uint8Array, byteArrays: ByteArrays = "copies", path = NO_PATH) {
    this.bytes = bytes
    this.byteArrays = byteArrays
    this.path = path
  }

  malformed(problem: string): CodecError {
    return new CodecError(this.path, `invalid MessagePack: ${problem}`)
  }

  /** Reads the last value of the input. */
  last(): unknown {
    const value = this.value(0)
    if (this.offset !== this.bytes.length) throw this.malformed("trailing bytes after the value")
    return value
  }

  /** Reads the header of an array. */
  arrayLength(): number {
    const type = this.length(1)
    if (type === 0xdc || type === 0xdd) return this.length(2 << (type - 0xdc))
    if ((type & 0xf0) !== 0x90) throw this.malformed("expected an array")
    return type & 0x0f
  }

  get isAtBinary(): boolean {
    const type = this.bytes[this.offset] ?? 0
    return type >= 0xc4 && type <= 0xc6
  }

  /** Skips a byte array, and returns the offset of its contents, which end at `offset`. */
  skipBinary(): number {
    if (!this.isAtBinary) throw this.malformed("expected a byte array")
    const type = this.bytes[this.offset++]!
    return this.advance(this.length(1 << (type - 0xc4)))
  }

  advance(count: number): number {
    const begin = this.offset
    if (count > this.bytes.length - begin) throw this.malformed("unexpected end of input")
    this.offset += count
    return begin
  }

  /** Reads an unsigned big-endian integer of `width` bytes. */
  length(width: number): number {
    let length = 0
    for (let position = this.advance(width); position < this.offset; position++) {
      length = length * 256 + this.bytes[position]!
    }
    return length
  }

  view(width: number): DataView {
    return viewAt(this.bytes, this.advance(width), width)
  }

  string(length: number): string {
    const begin = this.advance(length)
    if (length > MAX_SHORT_STRING_BYTES) return this.utf8String(begin)
    for (let i = begin; i < this.offset; i++) if (this.bytes[i]! >= 0x80) return this.utf8String(begin)
    return Bytes.sliceToLatin1(this.bytes, begin, this.offset)
  }

  utf8String(begin: number): string {
    try {
      return utf8.decode(this.bytes.subarray(begin, this.offset))
    } catch {
      throw this.malformed("a string is not valid UTF-8")
    }
  }

  wtf8String(length: number): string {
    if (this.length(1) !== WTF8_EXTENSION) throw this.malformed("unsupported type 0xc9")
    const text = decodeWtf8(this.bytes.subarray(this.advance(length), this.offset))
    if (text === undefined) throw this.malformed("a string is not valid WTF-8")
    return text
  }

  binary(length: number): Uint8Array {
    const begin = this.advance(length)
    if (this.byteArrays === "views") return Bytes.readonlySlice(this.bytes, begin, this.offset)
    // `Buffer#slice` returns a view, not a copy.
    return Buffer.isBuffer(this.bytes)
      ? new Uint8Array(this.bytes.subarray(begin, this.offset))
      : this.bytes.slice(begin, this.offset)
  }

  /** Applies the same depth limit as the writer, so that every decoded value can be encoded again. */
  checkDepth(depth: number): void {
    if (depth >= MAX_DEPTH) throw this.malformed(`the value is nested more than ${MAX_DEPTH} levels deep`)
  }

  array(length: number, depth: number): Array<unknown> {
    this.checkDepth(depth)
    if (length > this.bytes.length - this.offset) throw this.malformed("unexpected end of input")
    const out = Array<unknown>(length)
    for (let i = 0; i < length; i++) out[i] = this.value(depth + 1)
    return out
  }

  object(length: number, depth: number): object {
    this.checkDepth(depth)
    if (2 * length > this.bytes.length - this.offset) throw this.malformed("unexpected end of input")
    const out: Record<string, unknown> = {}
    for (let i = 0; i < length; i++) {
      const key = this.value(depth + 1)
      if (typeof key !== "string") throw this.malformed("a map key is not a string")
      if (Object.hasOwn(out, key)) throw this.malformed("duplicate map key")
      setOwnProperty(out, key, this.value(depth + 1))
    }
    return out
  }

  integer(value: bigint): number {
    const number = Number(value)
    if (!Number.isSafeInteger(number)) throw this.malformed("an integer is outside the safe range")
    return number
  }

  value(depth: number): unknown {
    const type = this.bytes[this.advance(1)]!
    // The type byte itself holds a small integer, or the length of a short map, array or string.
    if (type < 0x80) return type
    if (type < 0x90) return this.object(type & 0x0f, depth)
    if (type < 0xa0) return this.array(type & 0x0f, depth)
    if (type < 0xc0) return this.string(type & 0x1f)
    if (type >= 0xe0) return type - 0x100
    // The consecutive codes of one type have lengths of 1, 2 and 4 bytes. Those of arrays and maps begin with 2.
    switch (type) {
      case 0xc0:
        return null
      case 0xc2:
        return false
      case 0xc3:
        return true
      case 0xc4:
      case 0xc5:
      case 0xc6:
        return this.binary(this.length(1 << (type - 0xc4)))
      case 0xc9:
        return this.wtf8String(this.length(4))
      case 0xd9:
      case 0xda:
      case 0xdb:
        return this.string(this.length(1 << (type - 0xd9)))
      case 0xdc:
      case 0xdd:
        return this.array(this.length(2 << (type - 0xdc)), depth)
      case 0xde:
      case 0xdf:
        return this.object(this.length(2 << (type - 0xde)), depth)
      case 0xca:
        return this.finite(this.view(4).getFloat32(0))
      case 0xcb:
        return this.finite(this.view(8).getFloat64(0))
      case 0xcc:
      case 0xcd:
      case 0xce:
        return this.length(1 << (type - 0xcc))
      case 0xcf:
        return this.integer(this.view(8).getBigUint64(0))
      case 0xd0:
        return this.view(1).getInt8(0)
      case 0xd1:
        return this.view(2).getInt16(0)
      case 0xd2:
        return readUint32(this.bytes, this.advance(4)) | 0
      case 0xd3:
        return this.integer(this.view(8).getBigInt64(0))
      default:
        throw this.malformed(`unsupported type 0x${type.toString(16)}`)
    }
  }

  finite(value: number): number {
    if (!Number.isFinite(value)) throw this.malformed("a number is not finite")
    return value
  }
}

/** Sets an own property, even if `key` is `"__proto__"`. */
export const setOwnProperty = (target: Record<string, unknown>, key: string, value: unknown): void => {
  if (key !== "__proto__") target[key] = value
  else Object.defineProperty(target, key, { value, writable: true, enumerable: true, configurable: true })
}

/**
 * Decodes MessagePack to a JSON value. Throws a `CodecError` at `path` if the bytes are malformed. With `"views"`,
 * byte arrays in the result may be views of `bytes`, so the caller must modify neither.
 */
export const decodeMsgpack = (bytes: Uint8Array, path: Path, byteArrays: ByteArrays = "copies"): unknown =>
  new MsgpackReader(bytes, byteArrays, path).last()
