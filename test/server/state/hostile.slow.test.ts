/** Tests that corrupt rows are rejected with an error that names the field, and never cause a defect. */
import { assert, describe, it } from "@effect/vitest"
import { Arbitrary, Effect, Schema } from "effect"
import { type StateCodec, Tuple } from "effect-dgen"
import { Packr } from "msgpackr"
import { CodecError } from "../../../src/internal/base/encoding/codecError.ts"
import { decodeMsgpack, encodeMsgpack } from "../../../src/internal/base/encoding/msgpack.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { byTier } from "../../support/tier.ts"
import { makeCodec, makeTestState, rows, testLayer, transactOnState } from "./support.ts"

const Item = Schema.Struct({ id: Schema.String, n: Schema.Int })
const State = Schema.Struct({ a: Schema.Int, list: Schema.Array(Item) })
const codec = makeCodec(State)

type Row = readonly [Tuple.Tuple | Uint8Array, Uint8Array | string]
const bytes = (value: Uint8Array | string) => typeof value === "string" ? Buffer.from(value, "latin1") : value
const pack = (value: unknown) => encodeMsgpack(value, [])

/** Replaces the rows of the state with the given rows and reads the state. */
const readRows = (all: ReadonlyArray<Row>) =>
  transactOnState((prefix) =>
    Effect.flatMap(CurrentAttempt, (tx) => {
      const { begin, end } = Tuple.range([], prefix)
      tx.clearRange(begin, end)
      for (const [key, value] of all) {
        const packed = key instanceof Uint8Array ? Buffer.concat([prefix, key]) : Tuple.pack(key, prefix)
        tx.set(new Uint8Array(packed), new Uint8Array(bytes(value)))
      }
      return codec.read(prefix)
    })
  )

const validRows: ReadonlyArray<Row> = [
  [[1], ""],
  [[1, "a", 0, 1, 1], pack(1)],
  [[1, "list", 2], ""],
  [[1, "list", 2, "x"], "a0"],
  [[1, "list", 2, "x", 0, 1, 1], pack({ id: "x", n: 1 })],
  [[1, "list", 2, "y"], "a1"],
  [[1, "list", 2, "y", 0, 1, 1], pack({ id: "y", n: 2 })]
]
const without = (index: number) => validRows.filter((_, i) => i !== index)
const replaced = (index: number, value: Uint8Array | string): ReadonlyArray<Row> =>
  validRows.map((row, i) => i === index ? [row[0], value] : row)

const deepEntry = Array.from({ length: 200 }, () => [1, "d"]).flat()

const corruptCases: Record<string, readonly [ReadonlyArray<Row>, string]> = {
  "entries without a layout marker": [without(0), ""],
  "a layout marker that is not empty": [replaced(0, "1"), ""],
  "a missing entry": [without(1), "a"],
  "items without a layout marker": [without(2), "list"],
  "an item without an order key": [without(3), "list.x"],
  "an order key without an item": [without(4), "list.x"],
  "two items with the same order key": [replaced(5, "a0"), "list"],
  "a malformed order key": [replaced(5, "a"), "list.y"],
  "an order key that is too long": [replaced(5, `a0${"1".repeat(5_000)}`), "list.y"],
  "an item whose id differs from its key": [replaced(6, pack({ id: "z", n: 2 })), "list.y"],
  "an item of the wrong type": [replaced(6, pack({ id: "y", n: "2" })), "list.1.n"],
  "an empty term": [replaced(1, ""), "a"],
  "a truncated term": [replaced(4, pack({ id: "x", n: 1 }).subarray(0, 5)), "list.x"],
  "a part with two encodings": [[...validRows, [[2], ""]], ""],
  "an unknown encoding": [[[[3], ""]], ""],
  "a layout marker followed by an unknown encoding": [[...validRows, [[1, "list", 7], ""]], "list"],
  "an entry without an encoding": [[...validRows, [[1, "b"], ""]], "b"],
  "an entry whose name is not a string": [[...validRows, [[1, 5, 0, 1, 1], ""]], ""],
  "an item whose id is not a string": [[...validRows, [[1, "list", 2, null], ""]], "list"],
  "a term with a missing chunk": [[...validRows, [[1, "a", 0, 2, 3], ""]], "a"],
  "a chunk index that is not a number": [[...validRows, [[1, "a", 0, "1", 1], ""]], "a"],
  // The last bytes of these keys equal those of chunk 1 of 1.
  "a chunk number above 255": [[...without(1), [[1, "a", 0, 0x1501, 1], pack(1)]], "a"],
  "a chunk count above 255": [[...without(1), [[1, "a", 0, 1, 0x15011501], pack(1)]], "a"],
  "a key below a chunk": [[...validRows, [[1, "a", 0, 1, 1, 1], ""]], "a"],
  "a key that is not a tuple": [[...validRows, [Uint8Array.of(0x15, 0x02, 0xfe), ""]], ""],
  "entries that are nested too deeply": [
    [...validRows, [[...deepEntry, 0, 1, 1], pack(1)]],
    Array(65).fill("d").join(".")
  ]
}

describe("StateCodec", () => {
  it.effect("the valid rows from which the corrupt cases are derived can be read", () =>
    Effect.gen(function*() {
      assert.deepStrictEqual((yield* readRows(validRows))!.value, {
        a: 1,
        list: [{ id: "x", n: 1 }, { id: "y", n: 2 }]
      })
    }).pipe(Effect.provide(testLayer)))

  for (const [title, [all, field]] of Object.entries(corruptCases)) {
    it.effect(`reading a state rejects ${title}`, () =>
      Effect.gen(function*() {
        yield* makeTestState(State).write({ a: 5, list: [] })
        const before = yield* rows
        const error = yield* Effect.flip(readRows(all)) as Effect.Effect<StateCodec.StateError, unknown, any>
        assert.strictEqual(error._tag, "StateError")
        assert.strictEqual(error.operation, "decode")
        assert.strictEqual(error.field.slice(0, field.length), field)
        assert.deepStrictEqual(yield* rows, before)
      }).pipe(Effect.provide(testLayer)))
  }

  const byte = Arbitrary.schema(Schema.Int.check(Schema.isBetween({ minimum: 0, maximum: 255 })))
  it.effect.prop("a state with a randomly corrupted row is either usable or fails with StateError", {
    at: byte,
    patch: Arbitrary.array(byte, { maxLength: 8 }),
    how: byte
  }, ({
    at,
    how: mode,
    patch
  }) =>
    Effect.gen(function*() {
      const [key, value] = validRows[at % validRows.length]!
      const target = mode % 2 === 0 ? Buffer.from(bytes(value)) : Buffer.from(Tuple.pack(key as Tuple.Tuple))
      const from = mode % (target.length + 1)
      const changed = Buffer.concat([
        target.subarray(0, from),
        Uint8Array.from(patch),
        target.subarray(from + (mode % 3))
      ])
      const row: Row = mode % 2 === 0 ? [key, changed] : [changed, value]
      const result = yield* Effect.result(readRows(without(at % validRows.length).concat([row])))
      if (result._tag === "Success") {
        // An accepted state must support a further write and read.
        const read = result.success
        if (read === undefined) return
        const next = { a: 9, list: [{ id: "new", n: 1 }, ...read.value.list.filter(({ id }) => id !== "new")] }
        yield* transactOnState((prefix) => codec.write(prefix, read, next))
        assert.deepStrictEqual((yield* transactOnState((prefix) => codec.read(prefix)))!.value, next)
      } else {
        assert.strictEqual((result.failure as { readonly _tag: string })._tag, "StateError")
      }
    }).pipe(Effect.provide(testLayer)), { arbitrary: { runs: byTier({ quick: 60, full: 500 }) } })

  it.effect("a term that is nested too deeply is rejected on write and on read without a stack overflow", () =>
    Effect.gen(function*() {
      const schema = Schema.Struct({ json: Schema.Json })
      let deep: Schema.Json = 1
      for (let i = 0; i < 100_000; i++) deep = [deep]
      const error = yield* Effect.flip(makeTestState(schema).write({ json: deep }))
      assert.strictEqual(error._tag, "StateError")
      const json = Buffer.alloc(90_000, 0x91)
      yield* transactOnState((prefix) =>
        Effect.flatMap(CurrentAttempt, (tx) => {
          tx.set(Tuple.pack([1], prefix), new Uint8Array(0))
          return Effect.sync(() => tx.set(Tuple.pack([1, "json", 0, 1, 1], prefix), new Uint8Array(json)))
        })
      )
      assert.strictEqual((yield* Effect.flip(makeTestState(schema).read))._tag, "StateError")
    }).pipe(Effect.provide(testLayer)))
})

const assertDecodeFails = (data: Uint8Array, problem: string) => {
  try {
    decodeMsgpack(data, ["here"])
  } catch (cause) {
    assert.instanceOf(cause, CodecError)
    assert.strictEqual(cause.field, "here")
    assert.include(cause.problem, problem)
    return
  }
  assert.fail("expected a CodecError, but nothing was thrown")
}

describe("MessagePack encoding", () => {
  const packr = new Packr({ useRecords: false, moreTypes: false, variableMapSize: true })
  const values = [
    null,
    true,
    false,
    0,
    -0,
    1,
    -1,
    -32,
    -33,
    127,
    128,
    255,
    256,
    65_535,
    65_536,
    2 ** 31 - 1,
    2 ** 31,
    -(2 ** 31),
    -(2 ** 31) - 1,
    2 ** 53 - 1,
    -(2 ** 53),
    0.5,
    5e-324,
    1e300,
    "",
    "a",
    "é".repeat(20),
    "x".repeat(31),
    "x".repeat(32),
    "x".repeat(255),
    "x".repeat(256),
    "x".repeat(70_000),
    "💩\0\ufeff",
    [],
    Array(15).fill(1),
    Array(16).fill(1),
    Array(70_000).fill(0),
    {},
    Object.fromEntries(Array.from({ length: 16 }, (_, i) => [`k${i}`, i])),
    Object.fromEntries(Array.from({ length: 70_000 }, (_, i) => [`k${i}`, i])),
    { a: [{ b: null }] }
  ]
  it("values round-trip through MessagePack, and msgpackr decodes them identically", () => {
    for (const value of values) {
      assert.deepStrictEqual(decodeMsgpack(pack(value), []), value)
      assert.deepStrictEqual(packr.unpack(Buffer.from(pack(value))), value)
    }
  })
  it("decodeMsgpack reads the output of msgpackr", () => {
    for (const value of values) {
      if (Object.is(value, -0)) continue
      assert.deepStrictEqual(decodeMsgpack(new Uint8Array(packr.pack(value)), []), value)
    }
  })
  it.effect.prop(
    "any JSON value round-trips through MessagePack",
    { json: Arbitrary.schema(Schema.Json) },
    ({ json }) =>
      Effect.sync(() => {
        let packed: Uint8Array
        try {
          packed = pack(json)
        } catch (cause) {
          assert.instanceOf(cause, CodecError)
          assert.match(JSON.stringify(json), /\\ud[89a-f]/)
          return
        }
        assert.deepStrictEqual(decodeMsgpack(packed, []), json)
        assert.strictEqual(JSON.stringify(decodeMsgpack(packed, [])), JSON.stringify(json))
      }),
    { arbitrary: { runs: byTier({ quick: 60, full: 300 }) } }
  )
  it("MessagePack encoding preserves key order and treats __proto__ as an ordinary key", () => {
    const value: unknown = JSON.parse("{\"b\": 1, \"__proto__\": {\"x\": 1}, \"a\": 2}")
    const back = decodeMsgpack(pack(value), []) as object
    assert.deepStrictEqual(Object.keys(back), ["b", "__proto__", "a"])
    assert.strictEqual(Object.getPrototypeOf(back), Object.prototype)
  })
  it("byte arrays round-trip through MessagePack", () => {
    const value = [Uint8Array.of(1, 2, 3), new Uint8Array(300), new Uint8Array(70_000)]
    assert.deepStrictEqual(decodeMsgpack(pack(value), []), value)
  })
  it("decodeMsgpack rejects malformed and unsupported input", () => {
    assertDecodeFails(Uint8Array.of(), "unexpected end of input")
    assertDecodeFails(Uint8Array.of(0xdd, 0xff, 0xff, 0xff, 0xff), "unexpected end of input")
    assertDecodeFails(Uint8Array.of(0xdf, 0xff, 0xff, 0xff, 0xff), "unexpected end of input")
    assertDecodeFails(Uint8Array.of(0xdb, 0xff, 0xff, 0xff, 0xff), "unexpected end of input")
    assertDecodeFails(Uint8Array.of(0xcb, 0), "unexpected end of input")
    assertDecodeFails(Uint8Array.of(1, 1), "trailing bytes")
    assertDecodeFails(Uint8Array.of(0xa2, 0xc3, 0x28), "UTF-8")
    assertDecodeFails(Uint8Array.of(0xa3, 0xed, 0xa0, 0x80), "UTF-8")
    assertDecodeFails(Uint8Array.of(0xd9, 30, ...Array(30).fill(0xff)), "UTF-8")
    assertDecodeFails(Uint8Array.of(0x81, 1, 1), "not a string")
    assertDecodeFails(Uint8Array.of(0x82, 0xa1, 97, 1, 0xa1, 97, 1), "duplicate map key")
    assertDecodeFails(Uint8Array.of(0xc1), "0xc1")
    assertDecodeFails(Uint8Array.of(0xc6, 0xff, 0xff, 0xff, 0xff), "unexpected end of input")
    assertDecodeFails(Uint8Array.of(0xd6, 0xff, 0, 0, 0, 0), "0xd6")
    assertDecodeFails(Uint8Array.of(0xcf, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff), "outside the safe range")
    assertDecodeFails(Uint8Array.of(0xcb, 0x7f, 0xf8, 0, 0, 0, 0, 0, 0), "not finite")
    assertDecodeFails(new Uint8Array(5_000).fill(0x91), "levels deep")
  })
  it("encodeMsgpack rejects unsupported values and reports their path", () => {
    const cyclic: Array<unknown> = []
    cyclic.push(cyclic)
    for (
      const value of [
        undefined,
        1n,
        NaN,
        Infinity,
        new Date(0),
        new Map(),
        () => 0,
        Symbol.iterator,
        Array.from({ length: 1 }),
        cyclic
      ]
    ) {
      try {
        encodeMsgpack({ a: [value] }, ["top"])
        assert.fail("expected a CodecError, but nothing was thrown")
      } catch (cause) {
        assert.instanceOf(cause, CodecError)
        assert.strictEqual(cause.field.slice(0, 3), "top")
      }
    }
  })
})
