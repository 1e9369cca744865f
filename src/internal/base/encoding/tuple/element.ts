/**
 * Keys are tuples in FoundationDB's encoding, whose bytes sort like their elements. This module has the element types
 * that JavaScript lacks, the limits and type codes of the encoding, and `TupleError`. `Tuple.ts` re-exports the public
 * parts.
 */
import * as Hex from "effect/encoding/Hex"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import { recognizeCopies } from "../../platform/acrossCopies.ts"
import { isBytes } from "../../platform/realms.ts"

/**
 * Maximum nesting depth of a tuple.
 *
 * Packing and unpacking are recursive, so untrusted input could otherwise overflow the stack. Realistic keys nest two
 * or three levels deep.
 */
export const maximumDepth = 100

/** Maximum size of a packed tuple in bytes, including its prefix. It equals the size limit of a transaction. */
export const maximumPackedBytes = 10_000_000

/** Maximum size of an integer in bytes. The encoding stores the length in one byte. */
export const maximumIntegerBytes = 255

/**
 * A tuple could not be packed, or bytes could not be unpacked.
 *
 * **Details**
 *
 * - `reason` identifies the kind of error.
 * - `message` describes the error and how to fix it.
 * - `path` locates the element by its indexes, from the outermost tuple inwards: `[1, 0]` is the first element of the
 *   nested tuple at index 1. It is empty if the error does not concern a single element.
 * - `offset` is the byte position at which unpacking failed, if the error occurred during unpacking.
 *
 * @since 0.1.0
 * @category errors
 */
export class TupleError extends Schema.TaggedError<TupleError>("effect-dgen/Tuple/TupleError")("TupleError", {
  reason: Schema.Literals([
    "UnsupportedElement",
    "LoneSurrogate",
    "IntegerTooLarge",
    "NestedTooDeep",
    "TooLarge",
    "IncompleteVersionstamp",
    "MalformedBytes",
    "NoSuccessor",
    "InvalidArgument"
  ]),
  message: Schema.String,
  path: Schema.Array(Schema.Int),
  offset: Schema.optionalKey(Schema.Int)
}) {}

/**
 * The possible values of `TupleError.reason`.
 *
 * @since 0.1.0
 * @category errors
 */
export type TupleErrorReason = TupleError["reason"]

/** Creates an error that does not concern a single element. */
export const tupleError = (reason: TupleErrorReason, message: string) => new TupleError({ reason, message, path: [] })

export const invalidArgument = (message: string): TupleError => tupleError("InvalidArgument", message)

/** Describes the type of a value for an error message, without revealing its content. */
export const describeType = (value: unknown): string => {
  if (value === null) return "null"
  if (typeof value !== "object") return value === undefined ? "undefined" : `a ${typeof value}`
  if (Array.isArray(value)) return "an array"
  const name: unknown = Object.getPrototypeOf(value)?.constructor?.name
  return typeof name === "string" && name !== "" && name !== "Object" ? `an instance of ${name}` : "a plain object"
}

const lengthGetter = Object.getOwnPropertyDescriptor(Object.getPrototypeOf(Uint8Array.prototype), "length")!.get!

/**
 * Returns the real length of an array, even if its `length` property is overridden. A false length would leave a gap in
 * a reused buffer and expose data from an earlier call.
 */
export const intrinsicLength = (bytes: Uint8Array): number => lengthGetter.call(bytes)

export const assertBytes: (value: unknown, name: string) => asserts value is Uint8Array = (value, name) => {
  if (!isBytes(value)) {
    throw invalidArgument(`${name} must be a Uint8Array, got ${describeType(value)}`)
  }
}

// The bytes are copied so that the caller cannot modify the element through the original array.
const copyFixedBytes = (value: unknown, length: number, name: string): Uint8Array => {
  assertBytes(value, name)
  if (value.length !== length) {
    throw invalidArgument(`${name} must have exactly ${length} bytes, got ${value.length}`)
  }
  return new Uint8Array(value)
}

export const canonicalNanBits32 = 0x7fc00000

export const canonicalNanBits64 = 0x7ff8000000000000n

const view = new DataView(new ArrayBuffer(8))

/**
 * A 32-bit floating-point element. A plain `number` is never packed as a `Float`.
 *
 * **Details**
 *
 * The value is rounded to the nearest 32-bit float. A finite value that is too large for 32 bits is rejected.
 *
 * Other FoundationDB bindings can store any NaN bit pattern. `nanBits` preserves a pattern other than the canonical
 * `0x7fc00000`, so that the element packs to the bytes from which it was unpacked.
 *
 * @since 0.1.0
 * @category elements
 */
export class Float {
  static {
    recognizeCopies(this, "Float")
  }

  readonly _tag = "Float"
  readonly value: number
  readonly nanBits: number | undefined

  /** Throws a `TupleError` if `value` is not a number, or is finite and too large for 32 bits. */
  constructor(value: number) {
    if (typeof value !== "number") throw invalidArgument(`a Float requires a number, got ${describeType(value)}`)
    this.value = Math.fround(value)
    if (Number.isFinite(value) && !Number.isFinite(this.value)) {
      throw invalidArgument(
        `${value} is too large for a 32-bit Float. Use a plain number, which is stored with 64 bits`
      )
    }
    this.nanBits = undefined
  }

  /** Creates a `Float` from its IEEE 754 bits. Throws a `TupleError` unless `bits` is an unsigned 32-bit integer. */
  static fromBits(bits: number): Float {
    if (!Number.isInteger(bits) || bits < 0 || bits > 0xffffffff) {
      throw invalidArgument("the bits of a Float must be an integer from 0 to 0xffffffff")
    }
    view.setUint32(0, bits)
    const float = new Float(view.getFloat32(0))
    if (Number.isNaN(float.value) && bits !== canonicalNanBits32) {
      ;(float as { nanBits: number | undefined }).nanBits = bits
    }
    return float
  }

  toString(): string {
    return `Float(${this.value})`
  }
}

/**
 * A 64-bit floating-point element. Use it to store an integer as a double, as other languages store `1.0`.
 *
 * **Details**
 *
 * A plain `number` that is not a safe integer needs no wrapper. It is packed as a double and unpacked as a plain
 * `number`.
 *
 * Other FoundationDB bindings can store any NaN bit pattern. `nanBits` preserves a pattern other than the canonical
 * `0x7ff8000000000000`, so that the element packs to the bytes from which it was unpacked.
 *
 * @since 0.1.0
 * @category elements
 */
export class Double {
  static {
    recognizeCopies(this, "Double")
  }

  readonly _tag = "Double"
  readonly value: number
  readonly nanBits: bigint | undefined

  /** Throws a `TupleError` if `value` is not a number. */
  constructor(value: number) {
    if (typeof value !== "number") throw invalidArgument(`a Double requires a number, got ${describeType(value)}`)
    this.value = value
    this.nanBits = undefined
  }

  /** Creates a `Double` from its IEEE 754 bits. Throws a `TupleError` unless `bits` is an unsigned 64-bit integer. */
  static fromBits(bits: bigint): Double {
    if (typeof bits !== "bigint" || bits < 0n || bits > 0xffffffffffffffffn) {
      throw invalidArgument("the bits of a Double must be a bigint from 0n to 0xffffffffffffffffn")
    }
    view.setBigUint64(0, bits)
    const double = new Double(view.getFloat64(0))
    if (Number.isNaN(double.value) && bits !== canonicalNanBits64) {
      ;(double as { nanBits: bigint | undefined }).nanBits = bits
    }
    return double
  }

  toString(): string {
    return `Double(${this.value})`
  }
}

const uuidPattern = /^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$/i

/**
 * A UUID element: 16 bytes, ordered byte by byte.
 *
 * @since 0.1.0
 * @category elements
 */
export class Uuid {
  static {
    recognizeCopies(this, "Uuid")
  }

  readonly _tag = "Uuid"
  readonly bytes: Uint8Array

  /** Copies `bytes`. Throws a `TupleError` unless it is a `Uint8Array` of length 16. */
  constructor(bytes: Uint8Array) {
    this.bytes = copyFixedBytes(bytes, 16, "a Uuid")
  }

  /**
   * Parses a hyphenated UUID such as `"6e7af6ad-ac22-4f5c-a302-6f5d1c0bd4a1"`, in upper or lower case. Throws a
   * `TupleError` for any other string.
   */
  static fromString(text: string): Uuid {
    if (typeof text !== "string" || !uuidPattern.test(text)) {
      throw invalidArgument("a Uuid string must have 32 hexadecimal digits in groups of 8-4-4-4-12")
    }
    return new Uuid(Result.getOrThrow(Hex.decode(text.replaceAll("-", ""))))
  }

  toString(): string {
    const hex = Hex.encode(this.bytes)
    return `${hex.slice(0, 8)}-${hex.slice(8, 12)}-${hex.slice(12, 16)}-${hex.slice(16, 20)}-${hex.slice(20)}`
  }
}

/**
 * A versionstamp element. It consists of 10 bytes that the store assigns at commit, and a 16-bit user version that
 * orders the versionstamps within one transaction.
 *
 * **Details**
 *
 * Until its transaction commits, a versionstamp is *incomplete* and its 10 bytes are all `0xff`. `Tuple.pack` rejects
 * incomplete versionstamps. `Transaction.setVersionstampedKey` and `setVersionstampedValue` require exactly one, which
 * the store fills in.
 *
 * @since 0.1.0
 * @category elements
 */
export class Versionstamp {
  static {
    recognizeCopies(this, "Versionstamp")
  }

  readonly _tag = "Versionstamp"
  readonly bytes: Uint8Array
  readonly userVersion: number

  /** Copies `bytes`. Throws a `TupleError` unless its length is 10 and `userVersion` is an integer from 0 to 65535. */
  constructor(bytes: Uint8Array, userVersion = 0) {
    this.bytes = copyFixedBytes(bytes, 10, "a Versionstamp")
    if (!Number.isInteger(userVersion) || userVersion < 0 || userVersion > 0xffff) {
      throw invalidArgument("the user version of a Versionstamp must be an integer from 0 to 65535")
    }
    this.userVersion = userVersion
  }

  /**
   * Creates a versionstamp that the store fills in at commit. Throws a `TupleError` if `userVersion` is out of range.
   */
  static incomplete(userVersion = 0): Versionstamp {
    return new Versionstamp(incompleteBytes, userVersion)
  }

  /** Whether the store has filled in the versionstamp. */
  get isComplete(): boolean {
    return this.bytes.some((byte) => byte !== 0xff)
  }

  toString(): string {
    return `Versionstamp(${this.isComplete ? Hex.encode(this.bytes) : "incomplete"}, ${this.userVersion})`
  }
}

const incompleteBytes = new Uint8Array(10).fill(0xff)

/**
 * One element of a tuple.
 *
 * @since 0.1.0
 * @category models
 */
export type Element =
  | null
  | boolean
  | number
  | bigint
  | string
  | Uint8Array
  | Float
  | Double
  | Uuid
  | Versionstamp
  | ReadonlyArray<Element>

/**
 * The type codes of the encoding. Codes between `negativeIntegerEnd` and `positiveIntegerEnd` denote integers of up to
 * 8 bytes, as `integerZero` plus or minus the byte count.
 */
export const Code = {
  null: 0x00,
  bytes: 0x01,
  string: 0x02,
  nested: 0x05,
  negativeIntegerEnd: 0x0b,
  integerZero: 0x14,
  positiveIntegerEnd: 0x1d,
  float: 0x20,
  double: 0x21,
  false: 0x26,
  true: 0x27,
  uuid: 0x30,
  versionstamp: 0x33
} as const

/**
 * Returns the bits to flip in the byte at `index` of an IEEE 754 number, so that numbers sort as bytes: all bits of a negative
 * number, and otherwise the sign bit.
 */
export const sortableFlip = (index: number, isNegative: boolean): number => {
  if (isNegative) return 0xff
  return index === 0 ? 0x80 : 0
}

/** Follows a `0x00` that is not a terminator: a zero byte in a string or byte string, or `null` in a nested tuple. */
export const escapeByte = 0xff
