import { assert, describe, it } from "@effect/vitest"
import { Arbitrary, Effect, Result, Schema } from "effect"
import * as fdbTuple from "fdb-tuple"
import { packStampedTuple } from "../../../../src/internal/base/encoding/tuple/writer.ts"
import * as Tuple from "../../../../src/Tuple.ts"
import { byTier } from "../../../support/tier.ts"
import { buildTuple, byte, recipe } from "./arbitrary.ts"
import { catchTupleError, concat, fromHex, hex, loneSurrogate, runs } from "./support.ts"
import { stampBytes, uuid } from "./vectors.ts"

const nested = (depth: number): Tuple.Tuple => {
  let result: Tuple.Tuple = []
  for (let i = 0; i < depth; i++) result = [result]
  return result
}

describe("invalid tuples", () => {
  const cases: ReadonlyArray<readonly [string, unknown, ReadonlyArray<number>, RegExp]> = [
    ["undefined", ["a", undefined], [1], /\[1\] is undefined/],
    ["a hole", Object.assign([], { length: 2 }), [0], /\[0\] is undefined/],
    ["a function", [[1, () => 1]], [0, 1], /\[0, 1\] is a function/],
    ["a symbol", [Symbol("a")], [0], /is a symbol/],
    ["a plain object", [null, [null, [{}]]], [1, 1, 0], /\[1, 1, 0\] is a plain object/],
    ["an object without a prototype", [Object.create(null)], [0], /is a plain object/],
    ["a Date", [new Date(0)], [0], /is an instance of Date/],
    ["another typed array", [new Uint16Array(1)], [0], /is an instance of Uint16Array/],
    ["undefined after a nested tuple", [["a", ["b"], 1n, undefined]], [0, 3], /\[0, 3\] is undefined/]
  ]

  it.each(cases)("pack rejects %s and reports its path", (_name, elements, path, message) => {
    const error = catchTupleError(() => Tuple.pack(elements as Tuple.Tuple))
    assert.strictEqual(error.reason, "UnsupportedElement")
    assert.deepStrictEqual(error.path, path)
    assert.match(error.message, message)
    assert.match(error.message, /A tuple can contain null, booleans, numbers/)
  })

  it.each([
    ["high surrogate at the end", "ab\ud800", 2],
    ["low surrogate at the start", "\udc00ab", 0],
    ["high surrogate before another high surrogate", "\ud83d\ud83d\udca9", 0],
    ["high surrogate before a letter", "a\udbffb", 1]
  ])("pack rejects a lone %s", (_name, text, index) => {
    const error = catchTupleError(() => Tuple.pack([1, text]))
    assert.strictEqual(error.reason, "LoneSurrogate")
    assert.deepStrictEqual(error.path, [1])
    assert.include(error.message, `at index ${index}`)
  })

  const units = [0x61, 0x00, 0x7f, 0xd7ff, 0xd800, 0xd83d, 0xdbff, 0xdc00, 0xdca9, 0xdfff, 0xe000, 0xffff]

  it.effect.prop(
    "pack rejects a string exactly when it contains a lone surrogate",
    { numbers: Arbitrary.array(byte) },
    (
      { numbers }
    ) =>
      Effect.sync(() => {
        const text = String.fromCharCode(...numbers.map((number) => units[number % units.length]!))
        const result = Tuple.packResult([text])
        assert.strictEqual(Result.isFailure(result), loneSurrogate.test(text))
        if (Result.isSuccess(result)) {
          assert.strictEqual(hex(result.success), hex(fdbTuple.pack([text])))
          assert.deepStrictEqual(Tuple.unpack(result.success), [text])
        } else {
          assert.strictEqual(result.failure.reason, "LoneSurrogate")
        }
      }),
    { arbitrary: { runs: byTier({ quick: 200, full: 2000 }), size: 8 } }
  )

  it("pack rejects a tuple that is not an array and a prefix that is not a Uint8Array", () => {
    for (const wrong of [undefined, null, "a", 1, {}, new Uint8Array(1)]) {
      const error = catchTupleError(() => Tuple.pack(wrong as never))
      assert.strictEqual(error.reason, "InvalidArgument")
      assert.match(error.message, /must be an array/)
    }
    assert.match(
      catchTupleError(() => Tuple.pack([], "a" as never)).message,
      /the prefix must be a Uint8Array, got a string/
    )
  })

  it("tuples can be nested at most 100 levels deep", () => {
    const deepest = nested(100)
    assert.deepStrictEqual(Tuple.unpack(Tuple.pack(deepest)), deepest)
    assert.strictEqual(Tuple.compare(deepest, nested(100)), 0)
    const error = catchTupleError(() => Tuple.pack(nested(101)))
    assert.strictEqual(error.reason, "NestedTooDeep")
    assert.lengthOf(error.path, 101)
    const cyclic: Array<Tuple.Element> = ["a"]
    cyclic.push(cyclic)
    assert.strictEqual(catchTupleError(() => Tuple.pack(cyclic)).reason, "NestedTooDeep")
  })

  it("pack rejects a tuple that exceeds the transaction size limit", () => {
    const megabyte = "x".repeat(1_000_000)
    assert.lengthOf(Tuple.pack(["x".repeat(9_999_998)]), 10_000_000)
    const wrong: ReadonlyArray<() => unknown> = [
      () => Tuple.pack(["x".repeat(9_999_999)]),
      () => Tuple.pack(["x".repeat(100_000_000)]),
      () => Tuple.pack([new Uint8Array(10_000_001)]),
      () => Tuple.pack([], new Uint8Array(10_000_001)),
      () => Tuple.pack(Array.from({ length: 100_000 }, () => megabyte))
    ]
    for (const run of wrong) assert.strictEqual(catchTupleError(run).reason, "TooLarge")
  })

  it("packResult returns a TupleError as a failure and rethrows other exceptions", () => {
    assert.deepStrictEqual(Tuple.packResult(["a"]), Result.succeed(fromHex("026100")))
    const rejected = Tuple.packResult([undefined as never])
    assert.isTrue(Result.isFailure(rejected) && rejected.failure.reason === "UnsupportedElement")
    const thrower: Array<Tuple.Element> = []
    Object.defineProperty(thrower, 0, {
      get: () => {
        throw new RangeError("mine")
      }
    })
    assert.throws(() => Tuple.packResult(thrower), RangeError, "mine")
  })
})

describe("untrusted bytes", () => {
  // Asserts that the bytes are either rejected or unpack to a tuple that packs to the same bytes.
  const checkRoundTripOrRejection = (bytes: Uint8Array): "read" | "rejected" => {
    const result = Tuple.unpackResult(bytes)
    if (Result.isFailure(result)) {
      assert.match(result.failure.message, /^invalid packed tuple: .+ at offset \d+$/)
      assert.isAtMost(result.failure.offset!, bytes.length)
      return "rejected"
    }
    const packed = Tuple.packResult(result.success)
    const again = Result.isSuccess(packed) ? packed.success : packStampedTuple(result.success).bytes
    assert.strictEqual(hex(again), hex(bytes))
    return "read"
  }

  const codes = [
    0x00,
    0xff,
    0x01,
    0x02,
    0x05,
    0x0b,
    0x0c,
    0x12,
    0x13,
    0x14,
    0x15,
    0x16,
    0x1b,
    0x1c,
    0x1d,
    0x20,
    0x21,
    0x26,
    0x27,
    0x30,
    0x33,
    0x61,
    0xc3,
    0xe0,
    0xed,
    0xf0,
    0xf4,
    0x80,
    0xa0
  ]

  it.effect.prop(
    "random bytes either round-trip exactly or are rejected",
    { numbers: Arbitrary.array(byte) },
    ({ numbers }) =>
      Effect.sync(() => {
        checkRoundTripOrRejection(Uint8Array.from(numbers))
      }),
    runs(3000)
  )

  it.effect.prop(
    "random sequences of type codes either round-trip exactly or are rejected",
    { numbers: recipe },
    ({ numbers }) =>
      Effect.sync(() => {
        checkRoundTripOrRejection(Uint8Array.from(numbers, (number) => codes[number % codes.length]!))
      }),
    runs(6000)
  )

  it.effect.prop(
    "mutated packed tuples either round-trip exactly or are rejected",
    { numbers: recipe, at: Schema.Int.check(Schema.isBetween({ minimum: 0, maximum: 1000 })), value: byte, kind: byte },
    ({ numbers, at, value, kind }) =>
      Effect.sync(() => {
        const bytes = Tuple.pack(buildTuple(numbers))
        const position = at % (bytes.length + 1)
        const before = bytes.slice(0, position)
        const after = bytes.slice(position)
        const put = Uint8Array.of(kind < 128 ? value : codes[value % codes.length]!)
        checkRoundTripOrRejection(before)
        checkRoundTripOrRejection(concat(before, put, after))
        checkRoundTripOrRejection(concat(before, put, after.slice(1)))
        checkRoundTripOrRejection(concat(before, after.slice(1)))
        checkRoundTripOrRejection(concat(after, before))
      }),
    runs(3000)
  )

  it("unpack rejects bytes that end in the middle of an element", () => {
    // The string and the bytes contain no NUL: truncated inside its escape sequence, an element looks complete.
    const bytes = Tuple.pack([
      "text",
      fromHex("0201"),
      [1, ["a"]],
      70_000,
      -(2n ** 80n),
      2n ** 80n,
      0.5,
      new Tuple.Float(1),
      uuid,
      new Tuple.Versionstamp(stampBytes, 1)
    ])
    const ends = Tuple.unpack(bytes).reduce<Array<number>>((all, _, i, elements) => {
      all.push(Tuple.pack(elements.slice(0, i + 1)).length)
      return all
    }, [0])
    for (let length = 0; length <= bytes.length; length++) {
      assert.strictEqual(checkRoundTripOrRejection(bytes.slice(0, length)), ends.includes(length) ? "read" : "rejected")
    }
  })

  it.each([
    ["an unterminated byte string", "01 deadc0de", 0],
    ["a byte string that ends in an escape sequence", "01 dead00ff", 0],
    ["an unterminated string", "02 68656c6c6f", 0],
    ["a lone continuation byte", "02 75 80 00", 0],
    ["a truncated two-byte character", "02 75 c3 00", 0],
    ["an overlong NUL", "02 c080 00", 0],
    ["an overlong three-byte character", "02 e08080 00", 0],
    ["an overlong four-byte character", "02 f08fbfbf 00", 0],
    ["a code point above U+10FFFF", "02 f4908080 00", 0],
    ["a five-byte UTF-8 sequence", "02 f888808080 00", 0],
    ["an invalid lead byte", "02 f9908080 00", 0],
    ["a lone surrogate", "02 eda0bd 00", 0],
    ["a surrogate pair encoded as two characters", "02 eda0bdedb4a5 00", 0],
    ["an unterminated nested tuple", "14 05 0268656c6c6f00", 1],
    ["a nested tuple that ends in a null", "05 0268656c6c6f00 00ff", 0],
    ["a truncated integer", "16 01", 0],
    ["a truncated negative integer", "12 01", 0],
    ["a truncated large integer", "1d 09 0102030405060708", 0],
    ["a large integer without its length", "1d", 0],
    ["an integer with a leading zero", "16 0001", 0],
    ["a negative integer with a leading zero", "12 fffe", 0],
    ["zero encoded with a payload byte", "15 00", 0],
    ["a large integer that fits into 8 bytes", "1d 08 ffffffffffffffff", 0],
    ["a large negative integer that fits into 8 bytes", "0b f7 0000000000000000", 0],
    ["a large integer with a leading zero", "1d 0a 00010000000000000000", 0],
    ["a large negative integer with a leading zero", "0b f5 fffeffffffffffffffff", 0],
    ["a large integer of length zero", "1d 00", 0],
    ["a truncated float", "20 010203", 0],
    ["a truncated double", "21 01020304050607", 0],
    ["a truncated UUID", "30 0102030405060708090a0b0c0d0e0f", 0],
    ["a truncated versionstamp", "33 0102030405060708090a0b", 0],
    ["two incomplete versionstamps", "33 ffffffffffffffffffff0000 33 ffffffffffffffffffff0001", 13],
    ["the deprecated type codes for nested tuples", "03 04", 0],
    ["a reserved type code", "22 00000000000000000000", 0],
    ["the deprecated type code for true", "25", 0],
    ["an unknown type code", "14 ff", 1]
  ])("unpack rejects %s", (_name, bytes, offset) => {
    const error = catchTupleError(() => Tuple.unpack(fromHex(bytes)))
    assert.strictEqual(error.reason, "MalformedBytes")
    assert.strictEqual(error.offset, offset)
  })

  it("deeply nested input cannot overflow the stack of unpack", () => {
    const error = catchTupleError(() => Tuple.unpack(new Uint8Array(1_000_000).fill(0x05)))
    assert.strictEqual(error.reason, "NestedTooDeep")
    assert.strictEqual(error.offset, 100)
  })

  it("unpack reads nothing before the offset or past the end of its input", () => {
    const whole = concat(fromHex("ff"), Tuple.pack(["a", 1]), fromHex("ff"))
    assert.deepStrictEqual(Tuple.unpack(whole.subarray(1, whole.length - 1)), ["a", 1])
    // An escape byte directly after the end of the input is not part of the string.
    assert.deepStrictEqual(Tuple.unpack(fromHex("026100ff").subarray(0, 3)), ["a"])
    assert.deepStrictEqual(Tuple.unpack(fromHex("016100ff").subarray(0, 3)), [fromHex("61")])
    assert.deepStrictEqual(Tuple.unpack(fromHex("0500ff").subarray(0, 2)), [[]])
    assert.deepStrictEqual(Tuple.unpack(whole.subarray(0, whole.length - 1), 1), ["a", 1])
    assert.deepStrictEqual(Tuple.unpack(whole, whole.length), [])
    for (const offset of [-1, 0.5, whole.length + 1, NaN]) {
      assert.strictEqual(catchTupleError(() => Tuple.unpack(whole, offset)).reason, "InvalidArgument")
    }
    assert.strictEqual(catchTupleError(() => Tuple.unpack("a" as never)).reason, "InvalidArgument")
  })

  it("unpacked elements do not share memory with the input", () => {
    const bytes = Buffer.from(Tuple.pack([fromHex("6162"), uuid, new Tuple.Versionstamp(stampBytes)]))
    const elements = Tuple.unpack(bytes)
    bytes.fill(0)
    assert.deepStrictEqual(elements, [fromHex("6162"), uuid, new Tuple.Versionstamp(stampBytes)])
    assert.strictEqual(Object.getPrototypeOf(elements[0]), Uint8Array.prototype)
  })
})
