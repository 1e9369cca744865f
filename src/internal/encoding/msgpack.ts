/**
 * Plain data (what JSON can say, and bytes) as MessagePack, and back, without loss: what is read is what was written, `-0`,
 * `"__proto__"` as a key, the order of entries and all. What cannot be kept (a lone surrogate, a value that is not
 * plain) is refused, not changed.
 *
 * The reader takes any plain data in MessagePack, in whatever width its numbers are. It refuses everything else:
 * cut off or left over bytes, lengths beyond the end, text that is not UTF-8, keys that are not text or come twice,
 * integers that a number cannot hold, other types. It never reserves more than the bytes at hand can fill.
 */
import * as Bytes from "./bytes.ts"
import { type Path, CodecError } from "./codecError.ts"
import { intrinsicLength } from "./tuple/element.ts"

/** Both directions recurse, so bytes from outside must not choose the depth of the stack. No state that people design comes near. */
const MAX_DEPTH = 500

/** The size of the buffer that is kept between calls; most terms fit. */
const POOLED_BUFFER_BYTES = 4_096

/** Text up to this length is written character by character while it is ASCII: cheaper than calls of the encoder. */
const MAX_SHORT_STRING_CHARS = 24

/** Text up to this length is read byte by byte: cheaper than a call of the decoder. */
const MAX_SHORT_STRING_BYTES = 24

const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true })

/** What the next writer writes into; taken while one is at work: a getter of what is written may write, too. */
let pooledBuffer: Buffer | undefined

class Writer {
  buffer = pooledBuffer ?? Buffer.allocUnsafeSlow(POOLED_BUFFER_BYTES)
  offset = 0
  readonly basePath: Path
  /** Where in the data it is, below `base`. */
  readonly relativePath: Array<string | number> = []

  constructor(basePath: Path) {
    this.basePath = basePath
    pooledBuffer = undefined
  }

  /** A copy of what was written. The next writer gets the buffer. */
  finish(): Uint8Array {
    const copy = Bytes.copyPrefix(this.buffer, this.offset)
    if (this.buffer.length === POOLED_BUFFER_BYTES) pooledBuffer = this.buffer
    return copy
  }

  error(problem: string): CodecError {
    return new CodecError([...this.basePath, ...this.relativePath], problem)
  }

  /** Makes room, and gives where it begins. */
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

  /** A type and a length: in the type where it is below `small`, else behind it. */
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

  /** Writes text that is short and ASCII; gives whether it was. */
  tryShortString(value: string): boolean {
    const length = value.length
    if (length > MAX_SHORT_STRING_CHARS) return false
    const position = this.reserve(length + 1)
    this.buffer[position] = 0xa0 | length
    for (let i = 0; i < length; i++) {
      const code = value.charCodeAt(i)
      if (code >= 0x80) {
        this.offset = position
        return false
      }
      this.buffer[position + 1 + i] = code
    }
    return true
  }

  string(value: string): void {
    if (this.tryShortString(value)) return
    if (!value.isWellFormed()) throw this.error("a string with a lone surrogate has no UTF-8 form")
    const length = Buffer.byteLength(value)
    this.header(0xa0, 32, 0xd9, 0xda, 0xdb, length)
    const position = this.reserve(length)
    this.buffer.write(value, position, length, "utf8")
  }

  number(value: number): void {
    if (Number.isInteger(value) && !Object.is(value, -0)) {
      if (value >= 0 && value < 0x80) return this.byte(value)
      if (value < 0 && value >= -32) return this.byte(value + 0x100)
      if (value >= -0x80000000 && value < 0x80000000) {
        const position = this.reserve(5)
        this.buffer[position] = 0xd2
        Bytes.writeUint32(this.buffer, position + 1, value)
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
        if (!Number.isFinite(value)) throw this.error(`a number that plain data does not have: ${value}`)
        return this.number(value)
      case "boolean":
        return this.byte(value ? 0xc3 : 0xc2)
      case "object":
        if (value === null) return this.byte(0xc0)
        if (this.relativePath.length >= MAX_DEPTH) {
          throw new CodecError(this.basePath, `over ${MAX_DEPTH} values lie inside each other: flatten the state`)
        }
        if (Array.isArray(value)) return this.array(value)
        if (value instanceof Uint8Array) return this.bytes(value)
        if (isPlainObject(value)) return this.object(value as Record<string, unknown>)
    }
    throw this.error(`a value that is not plain data cannot be kept: ${Object.prototype.toString.call(value)}`)
  }

  bytes(value: Uint8Array): void {
    const length = intrinsicLength(value)
    this.header(0, 0, 0xc4, 0xc5, 0xc6, length)
    const position = this.reserve(length)
    this.buffer.set(value, position)
  }

  array(value: ReadonlyArray<unknown>): void {
    this.header(0x90, 16, 0, 0xdc, 0xdd, value.length)
    const depth = this.relativePath.push("") - 1
    for (let i = 0; i < value.length; i++) {
      this.relativePath[depth] = i
      this.value(value[i])
    }
    this.relativePath.pop()
  }

  object(value: Record<string, unknown>): void {
    const keys = Object.keys(value)
    this.header(0x80, 16, 0, 0xde, 0xdf, keys.length)
    const depth = this.relativePath.push("") - 1
    for (const key of keys) {
      this.relativePath[depth] = key
      this.string(key)
      this.value(value[key])
    }
    this.relativePath.pop()
  }
}

const isPlainObject = (value: object): boolean => {
  const prototype: unknown = Object.getPrototypeOf(value)
  return prototype === Object.prototype || prototype === null
}

/** Plain data, which lies at `path`, as MessagePack. Throws `Refused` when there is something that cannot be kept. */
export const encodeMsgpack = (data: unknown, path: Path): Uint8Array => {
  const writer = new Writer(path)
  writer.value(data)
  return writer.finish()
}

class MalformedError extends Error {}

class Reader {
  readonly bytes: Uint8Array
  readonly zeroCopy: boolean
  offset = 0

  constructor(bytes: Uint8Array, zeroCopy: boolean) {
    this.bytes = bytes
    this.zeroCopy = zeroCopy
  }

  advance(count: number): number {
    const begin = this.offset
    if (count > this.bytes.length - begin) throw new MalformedError("the bytes end too early")
    this.offset += count
    return begin
  }

  length(width: 1 | 2 | 4): number {
    let length = 0
    for (let position = this.advance(width); position < this.offset; position++) length = length * 256 + this.bytes[position]!
    return length
  }

  view(width: number): DataView {
    return Bytes.viewAt(this.bytes, this.advance(width), width)
  }

  string(length: number): string {
    const begin = this.advance(length)
    if (length <= MAX_SHORT_STRING_BYTES) {
      let out = ""
      for (let i = begin; i < this.offset; i++) {
        const byte = this.bytes[i]!
        if (byte >= 0x80) return this.utf8String(begin)
        out += String.fromCharCode(byte)
      }
      return out
    }
    return this.utf8String(begin)
  }

  utf8String(begin: number): string {
    try {
      return utf8.decode(this.bytes.subarray(begin, this.offset))
    } catch {
      throw new MalformedError("text that is not UTF-8")
    }
  }

  binary(length: number): Uint8Array {
    const begin = this.advance(length)
    if (this.zeroCopy) return Bytes.readonlySlice(this.bytes, begin, this.offset)
    // the `slice` of a buffer is a view
    return Buffer.isBuffer(this.bytes)
      ? new Uint8Array(this.bytes.subarray(begin, this.offset))
      : this.bytes.slice(begin, this.offset)
  }

  /** As deep as the writer goes, and no deeper: what is read can be written again. */
  checkDepth(depth: number): void {
    if (depth >= MAX_DEPTH) throw new MalformedError(`over ${MAX_DEPTH} values inside each other`)
  }

  array(length: number, depth: number): Array<unknown> {
    this.checkDepth(depth)
    if (length > this.bytes.length - this.offset) throw new MalformedError("the bytes end too early")
    const out: Array<unknown> = []
    for (let i = 0; i < length; i++) out.push(this.value(depth + 1))
    return out
  }

  object(length: number, depth: number): object {
    this.checkDepth(depth)
    if (2 * length > this.bytes.length - this.offset) throw new MalformedError("the bytes end too early")
    const out: Record<string, unknown> = {}
    for (let i = 0; i < length; i++) {
      const key = this.value(depth + 1)
      if (typeof key !== "string") throw new MalformedError("a key that is not text")
      if (Object.hasOwn(out, key)) throw new MalformedError("a key that comes twice")
      setOwnProperty(out, key, this.value(depth + 1))
    }
    return out
  }

  integer(value: bigint): number {
    const number = Number(value)
    if (!Number.isSafeInteger(number)) throw new MalformedError("an integer that a number cannot hold")
    return number
  }

  value(depth: number): unknown {
    const type = this.bytes[this.advance(1)]!
    if (type < 0x80) return type
    if (type < 0x90) return this.object(type & 0x0f, depth)
    if (type < 0xa0) return this.array(type & 0x0f, depth)
    if (type < 0xc0) return this.string(type & 0x1f)
    if (type >= 0xe0) return type - 0x100
    switch (type) {
      case 0xc0:
        return null
      case 0xc2:
        return false
      case 0xc3:
        return true
      case 0xc4:
        return this.binary(this.length(1))
      case 0xc5:
        return this.binary(this.length(2))
      case 0xc6:
        return this.binary(this.length(4))
      case 0xd9:
        return this.string(this.length(1))
      case 0xda:
        return this.string(this.length(2))
      case 0xdb:
        return this.string(this.length(4))
      case 0xdc:
        return this.array(this.length(2), depth)
      case 0xdd:
        return this.array(this.length(4), depth)
      case 0xde:
        return this.object(this.length(2), depth)
      case 0xdf:
        return this.object(this.length(4), depth)
      default:
        return this.number(type)
    }
  }

  number(type: number): number {
    switch (type) {
      case 0xca:
        return this.finite(this.view(4).getFloat32(0))
      case 0xcb:
        return this.finite(this.view(8).getFloat64(0))
      case 0xcc:
        return this.length(1)
      case 0xcd:
        return this.length(2)
      case 0xce:
        return this.length(4)
      case 0xcf:
        return this.integer(this.view(8).getBigUint64(0))
      case 0xd0:
        return this.view(1).getInt8(0)
      case 0xd1:
        return this.view(2).getInt16(0)
      case 0xd2:
        return Bytes.readUint32(this.bytes, this.advance(4)) | 0
      case 0xd3:
        return this.integer(this.view(8).getBigInt64(0))
      default:
        throw new MalformedError(`a type that plain data does not have: 0x${type.toString(16)}`)
    }
  }

  finite(value: number): number {
    if (!Number.isFinite(value)) throw new MalformedError("a number that is not finite")
    return value
  }
}

/** Sets an own property, whatever its name is. */
export const setOwnProperty = (target: Record<string, unknown>, key: string, value: unknown): void => {
  if (key !== "__proto__") {
    target[key] = value
    return
  }
  Object.defineProperty(target, key, { value, writable: true, enumerable: true, configurable: true })
}

/**
 * MessagePack as plain data. Throws `Refused` at `path` for any other bytes. With `givesViews`, bytes in it are views of
 * those that were read: for readers who change neither.
 */
export const decodeMsgpack = (bytes: Uint8Array, path: Path, zeroCopy = false): unknown => {
  const reader = new Reader(bytes, zeroCopy)
  try {
    const value = reader.value(0)
    if (reader.offset !== reader.bytes.length) throw new MalformedError("bytes behind the value")
    return value
  } catch (cause) {
    if (cause instanceof MalformedError) throw new CodecError(path, `not plain data in MessagePack: ${cause.message}`)
    throw cause
  }
}
