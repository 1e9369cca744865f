/**
 * Tests that a stored schema description accepts every value that its schema accepts, and rejects the invalid values
 * that can be detected without application code.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Result, Schema, SchemaGetter, SchemaTransformation } from "effect"
import { inflateRawSync } from "node:zlib"
import { describeSchema, findMismatches } from "../../../src/internal/base/encoding/schemaDescription.ts"

type AnySchema = Schema.Codec<any, any>

interface Tree {
  readonly size: number
  readonly children: ReadonlyArray<Tree>
}
const Tree: Schema.Codec<Tree> = Schema.Struct({
  size: Schema.Int,
  children: Schema.Array(Schema.suspend(() => Tree))
})

const infiniteSchema = (): AnySchema =>
  Schema.Struct({
    left: Schema.NullOr(Schema.suspend(infiniteSchema)),
    right: Schema.NullOr(Schema.suspend(infiniteSchema)),
    size: Schema.Int
  })

class Person extends Schema.Class<Person>("Person")({ name: Schema.NonEmptyString, born: Schema.Date }) {}

class Cents {
  readonly amount: number
  constructor(amount: number) {
    this.amount = amount
  }
}
const Money = Schema.instanceOf(Cents, {
  toCodecJson: () =>
    Schema.link<Cents>()(Schema.Int, {
      decode: SchemaGetter.transform((amount) => new Cents(amount)),
      encode: SchemaGetter.transform(({ amount }) => amount)
    })
})

const Length = Schema.String.pipe(Schema.decodeTo(
  Schema.Int,
  SchemaTransformation.transform({ decode: (text) => text.length, encode: (length) => "x".repeat(length) })
))

const Even = Schema.Int.check(Schema.makeFilter((n) => n % 2 === 0), Schema.isGreaterThan(0))

const Shape = Schema.Union([
  Schema.TaggedStruct("Circle", { radius: Schema.Finite }),
  Schema.TaggedStruct("Square", { side: Schema.Finite })
])

const DAY = "2030-01-01T00:00:00.000Z"

/** A schema, JSON values that it accepts, and values that it rejects with the path of the first mismatch. */
const cases: Record<string, readonly [AnySchema, ReadonlyArray<unknown>, ReadonlyArray<readonly [unknown, string]>]> = {
  "a struct": [
    Schema.Struct({ json: Schema.String, note: Schema.optionalKey(Schema.String), n: Schema.optional(Schema.Int) }),
    [{ json: "" }, { json: "", note: "", n: 1 }, { json: "", n: null }],
    [[{}, "json"], [{ json: 1 }, "json"], [{ json: "", noet: "" }, "noet"], [null, ""], [[], ""], ["", ""]]
  ],
  "a number": [Schema.Number, [1.5, "NaN"], [["1", ""]]],
  "a bounded integer": [Schema.Int.check(Schema.isInt32()), [1], [[1.5, ""], [2 ** 40, ""], ["NaN", ""]]],
  "a pattern": [Schema.String.check(Schema.isPattern(/^a+$/i), Schema.isMinLength(2)), ["aA"], [["a", ""], ["bb", ""]]],
  "a brand": [
    Schema.String.check(Schema.isUUID()).pipe(Schema.brand("Id")),
    ["3f2b8c1e-7a4d-4e9b-8c55-0d6f1a2b3c4d"],
    [["1", ""]]
  ],
  "a tagged union": [Shape, [{ _tag: "Square", side: 1 }], [[{ _tag: "Circle", radius: "" }, "radius"], [{}, ""]]],
  "literals": [Schema.Literals(["a", 1, 2n]), ["a", 1, "2"], [["b", ""]]],
  "an enum": [Schema.Enum({ A: "a", B: 2 }), ["a", 2], [["A", ""]]],
  "a template literal": [Schema.TemplateLiteral(["id-", Schema.Int]), ["id-1"], [["id-x", ""]]],
  "a tuple": [Schema.Tuple([Schema.String, Schema.Int]), [["", 1]], [[[""], "1"], [["", 1, 2], "2"]]],
  "a non-empty array": [Schema.NonEmptyArray(Schema.Boolean), [[true]], [[[], "0"], [[true, 1], "1"]]],
  "a record": [Schema.Record(Schema.String, Schema.Int), [{}, { a: 1 }], [[{ a: "" }, "a"]]],
  "a record with numeric keys": [Schema.Record(Schema.Int, Schema.Int), [{ 1: 1 }], [[{ 1: "" }, "1"]]],
  "a record with transformed keys": [Schema.Record(Schema.Trim, Schema.Int), [{ " a": 1 }], [[{ a: "" }, "a"]]],
  "a recursive schema": [
    Tree,
    [{ size: 1, children: [{ size: 2, children: [] }] }],
    [[{ size: 1, children: [{ size: 2, children: [{ size: 0.5, children: [] }] }] }, "children.0.children.0.size"]]
  ],
  "an infinitely expanding schema": [
    infiniteSchema(),
    [{ left: null, right: null, size: 1 }],
    [[{ left: null, right: { left: null, right: null, size: "" }, size: 1 }, "right.size"]]
  ],
  "a class": [
    Person,
    [{ name: "a", born: DAY }],
    [[{ name: "", born: DAY }, "name"], [{ name: "a", born: "x" }, "born"]]
  ],
  "a declared type": [Money, [1], [[1.5, ""]]],
  "a bounded date": [Schema.Date.check(Schema.isGreaterThanDate(new Date(1))), [DAY], [["1960-01-01", ""], ["x", ""]]],
  "a DateTime": [Schema.DateTimeUtc, [DAY], [["soon", ""], [1, ""]]],
  "a URL": [Schema.URL, ["https://a.example/"], [["a", ""]]],
  "a bounded bigint": [Schema.BigInt.check(Schema.isGreaterThanBigInt(0n)), ["1"], [["0", ""], ["1.5", ""], [1, ""]]],
  "a BigDecimal": [Schema.BigDecimal, ["1.5"], [["x", ""]]],
  "bytes": [Schema.Uint8Array, ["AQ=="], [["!", ""]]],
  "an Option": [Schema.Option(Schema.Int), [{ _tag: "Some", value: 1 }], [[{ _tag: "Some", value: "" }, "value"]]],
  "an Option from null": [Schema.OptionFromNullOr(Schema.FiniteFromString), [null, "1"], [["x", ""]]],
  "a HashMap": [Schema.HashMap(Schema.String, Schema.Int), [[["a", 1]]], [[[["a", ""]], "0.1"]]],
  "a number in a string": [
    Schema.FiniteFromString.check(Schema.isGreaterThan(0)),
    ["1"],
    [["0", ""], ["x", ""], [1, ""]]
  ],
  "a chain of transformations": [Schema.Trim.pipe(Schema.decodeTo(Schema.NonEmptyString)), [" a"], [[" ", ""]]],
  "a date in a string": [Schema.DateTimeUtcFromString, [DAY], [["soon", ""]]],
  "JSON in a string": [
    Schema.fromJsonString(Tree),
    [`{"size":1,"children":[]}`],
    [["{", ""], [`{"size":1}`, "children"]]
  ],
  "a default": [
    Schema.Struct({ n: Schema.Int.pipe(Schema.withDecodingDefaultKey(Effect.succeed(1))) }),
    [{}, { n: 2 }],
    [[{ n: "" }, "n"]]
  ],
  "a filter that counts a default": [
    Schema.Struct({ n: Schema.Int.pipe(Schema.withDecodingDefaultKey(Effect.succeed(1))) })
      .check(Schema.isMinProperties(1)),
    [{}],
    [[{ n: "" }, "n"]]
  ],
  "a fallback": [
    Schema.Struct({ n: Schema.Int.pipe(Schema.catchDecoding(() => Effect.succeedSome(0))), id: Schema.Int }),
    [{ n: "x", id: 1 }],
    [[{ n: 1 }, "id"], [{ id: 1 }, "n"]]
  ],
  "renamed keys": [
    Schema.Struct({ aB: Schema.Int }).pipe(Schema.encodeKeys({ aB: "a_b" })),
    [{ a_b: 1 }],
    [[
      {},
      "a_b"
    ]]
  ],
  "a redacted value": [Schema.Redacted(Schema.NonEmptyString), ["a"], [["", ""], [1, ""]]],
  "a value that becomes redacted": [Schema.RedactedFromValue(Schema.Int), [1], [["", ""]]],
  "any JSON": [Schema.Struct({ a: Schema.Unknown, b: Schema.Json }), [{ a: [1], b: null }], [[{ a: 1 }, "b"]]],
  "a custom transformation": [Schema.Array(Length), [["ab"]], [[[2], "0"]]],
  "built-in filters combined with a custom filter": [Even, [2], [[0, ""], [2.5, ""]]]
}

describe("schema descriptions", () => {
  for (const [name, [schema, accepted, rejected]] of Object.entries(cases)) {
    it(`the description of ${name} accepts and rejects the same values as the schema`, () => {
      const decode = Schema.decodeUnknownResult(Schema.toCodecJson(schema), { onExcessProperty: "error" })
      const description = describeSchema(schema)!
      for (const value of accepted) {
        assert.isTrue(Result.isSuccess(decode(value)), JSON.stringify(value))
        assert.deepStrictEqual(findMismatches(description, value), [], JSON.stringify(value))
      }
      for (const [value, path] of rejected) {
        assert.isTrue(Result.isFailure(decode(value)), JSON.stringify(value))
        assert.strictEqual(findMismatches(description, value)?.[0]?.path.join("."), path, JSON.stringify(value))
      }
    })
  }

  it("a mismatch with a description never repeats the rejected value", () => {
    for (const [schema] of Object.values(cases)) {
      for (const value of ["hunter2!", "{\"a\": hunter2}", ["hunter2!"], { json: ["hunter2!"] }]) {
        assert.notInclude(JSON.stringify(findMismatches(describeSchema(schema)!, value)), "hunter2")
      }
    }
  })

  it("a description keeps each of Effect's transformations of a string or a number, and can be read again", () => {
    const schemas = Object.entries<unknown>(Schema).filter((entry): entry is [string, AnySchema] =>
      Schema.isSchema(entry[1]) && ["String", "Number", "BigInt"].includes(entry[1].ast.encoding?.[0].to._tag ?? "")
    )
    assert.isAbove(schemas.length, 50)
    for (const [name, schema] of schemas) {
      const description = describeSchema(schema)!
      assert.include(inflateRawSync(description).toString(), "effect-dgen/Transformation", name)
      assert.isNotEmpty(findMismatches(description, null), name)
    }
  })

  it("a damaged description validates nothing", () => {
    assert.isUndefined(findMismatches(Uint8Array.of(1, 2, 3), {}))
  })
})
