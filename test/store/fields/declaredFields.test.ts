/** Tests which fields of a stored payload count as undeclared, and whether the fields of another release name them. */
import { assert, describe, it } from "@effect/vitest"
import { Redacted, Result, Schema } from "effect"
import { getCodec } from "../../../src/internal/base/encoding/codec.ts"
import { getMask } from "../../../src/internal/base/redaction/deriveMask.ts"
import { DeclaredFields } from "../../../src/internal/store/fields/declaredFields.ts"
import { FieldSet } from "../../../src/internal/store/fields/fieldSet.ts"
import { FieldHistory } from "../../../src/internal/store/fields/newFields.ts"

type AnySchema = Schema.Codec<any, any>

const declare = (schema: AnySchema | undefined) => new DeclaredFields([["Pay", schema]])

const stored = (...sets: ReadonlyArray<FieldSet>) => FieldSet.decode(FieldSet.union(...sets).encoded)

/** Returns the new field that `schema` finds in a payload, if `earlier` was declared before it and `later` after it. */
const findNew = (
  schema: AnySchema | undefined,
  payload: unknown,
  { earlier = FieldSet.union(), later = FieldSet.union() } = {}
) => {
  const declared = declare(schema)
  const own = { millis: 10, fields: stored(declared.fields, earlier) }
  const history = new FieldHistory(declared, own, [{ millis: 20, fields: stored(later) }], 10, {
    latest: later,
    replacements: []
  })
  return history.describeMissingField({ name: "Pay", json: payload, millis: 30 })?.replace(/ is newer .*/, "")
}

const line = { amount: 1, coupon: "HALF" }

const tree = (item: AnySchema): AnySchema => {
  const Tree: AnySchema = Schema.Struct({ item, children: Schema.Array(Schema.suspend(() => Tree)) })
  return Tree
}

const classOf = (item: AnySchema) => class Box extends Schema.Class<Box>("Box")({ item }) {}

/** Each place of a struct: a schema around it, a value with `line` in that place, and the path that is reported. */
const PLACES: Record<string, readonly [wrap: (item: AnySchema) => AnySchema, value: (schema: any) => unknown, string]> =
  {
    "the payload": [(item) => item, () => line, "coupon"],
    "a list": [Schema.Array, () => [{ amount: 2 }, line], "*.coupon"],
    "a tuple": [(item) => Schema.Tuple([Schema.String, item]), () => ["a", line], "*.coupon"],
    "the rest of a tuple": [
      (item) => Schema.TupleWithRest(Schema.Tuple([]), [item, Schema.String]),
      () => [line, "a"],
      "*.coupon"
    ],
    "an item after the rest of a tuple": [
      (item) => Schema.TupleWithRest(Schema.Tuple([]), [Schema.String, item]),
      () => ["a", "b", line],
      "*.coupon"
    ],
    "a record": [(item) => Schema.Record(Schema.String, item), () => ({ ada: line }), "*.coupon"],
    "a map": [(item) => Schema.ReadonlyMap(Schema.String, item), () => new Map([["ada", line]]), "*.*.coupon"],
    "an optional field": [(item) => Schema.Struct({ a: Schema.optional(item) }), () => ({ a: line }), "a.coupon"],
    "a nullable value": [Schema.NullOr, () => line, "coupon"],
    "a class": [classOf, (Box) => new Box({ item: line }), "item.coupon"],
    "a renamed field": [
      (a) => Schema.Struct({ a }).pipe(Schema.encodeKeys({ a: "b" })),
      () => ({ a: line }),
      "b.coupon"
    ],
    "a recursive schema": [
      tree,
      () => ({ item: { amount: 1 }, children: [{ item: { amount: 1 }, children: [{ item: line, children: [] }] }] }),
      "children.*.children.*.item.coupon"
    ],
    "a union whose other member has a field of that name": [
      (item) =>
        Schema.Union([
          Schema.TaggedStruct("Gift", { item: Schema.Struct({ coupon: Schema.String }) }),
          Schema.TaggedStruct("Card", { item })
        ]),
      () => ({ _tag: "Card", item: line }),
      "item.coupon"
    ],
    "a redacted value": [
      (item) => Schema.Struct({ card: Schema.Redacted(item) }),
      () => ({ card: Redacted.make(line) }),
      "card.*"
    ]
  }

const Plain = Schema.Struct({ amount: Schema.Int })
const Rich = Schema.Struct({ amount: Schema.Int, coupon: Schema.optional(Schema.String) })

const OPEN_SCHEMAS: Record<string, AnySchema> = {
  "the key of a record": Schema.Record(Schema.String, Schema.Union([Schema.String, Schema.Int])),
  "a part of an unknown value": Schema.Unknown,
  "a part of a JSON value": Schema.Json
}

describe("undeclared fields", () => {
  for (const [place, [wrap, makeValue, path]] of Object.entries(PLACES)) {
    it(`a field in ${place} is newer, unless an earlier release has declared it`, () => {
      const [plain, rich] = [wrap(Plain), wrap(Rich)]
      const payload = Result.getOrThrow(getCodec(rich).encode(makeValue(rich)))
      assert.strictEqual(findNew(plain, payload), `the field "${path}"`)
      assert.isUndefined(findNew(plain, payload, { earlier: declare(rich).fields }))
      assert.isFalse(declare(rich).mayHaveUndeclared({ name: "Pay", json: payload }))
    })
  }

  it("a new field that is null is no field, because undefined is stored as null", () => {
    assert.isUndefined(findNew(Plain, { amount: 1, coupon: null }))
  })

  it("a removed field does not excuse a newer field beside it", () => {
    const earlier = declare(Rich).fields
    assert.strictEqual(findNew(Plain, { ...line, note: "" }, { earlier }), `the field "note"`)
  })

  it("a message without a payload lacks each field of a later payload, and may run one that is empty", () => {
    assert.strictEqual(findNew(undefined, { coupon: "HALF" }), `the field "coupon"`)
    assert.strictEqual(findNew(undefined, 5), "the payload")
    assert.isUndefined(findNew(undefined, { coupon: null }))
    assert.isUndefined(findNew(undefined, 5, { earlier: declare(Schema.Int).fields }))
    assert.isUndefined(findNew(undefined, line, { earlier: declare(Rich).fields }))
  })

  it("an empty struct accepts any field, until a later receiver declares that field", () => {
    assert.isUndefined(findNew(Schema.Struct({}), line))
    assert.strictEqual(findNew(Schema.Struct({}), line, { later: declare(Rich).fields }), `the field "amount"`)
  })

  for (const [kind, open] of Object.entries(OPEN_SCHEMAS)) {
    it(`a field that a later member of a union allows as ${kind} is not newer, until a later receiver declares it`, () => {
      const schema = Schema.Union([Plain, open])
      assert.isUndefined(findNew(schema, line))
      assert.strictEqual(findNew(schema, line, { later: declare(Rich).fields }), `the field "coupon"`)
    })

    it(`a field that an earlier release has allowed as ${kind} is removed, until a later receiver declares it`, () => {
      const earlier = declare(open).fields
      assert.isUndefined(findNew(Plain, line, { earlier }))
      assert.strictEqual(findNew(Plain, line, { earlier, later: declare(Rich).fields }), `the field "coupon"`)
    })
  }

  it("a record does not excuse a field whose value it would reject", () => {
    const earlier = declare(Schema.Record(Schema.String, Schema.Int)).fields
    assert.strictEqual(findNew(Plain, line, { earlier }), `the field "coupon"`)
  })

  it("a field of a later member of a union is not newer, even below the depth of a stored mask", () => {
    let [schema, payload]: [AnySchema, unknown] = [Schema.Union([Plain, Rich]), line]
    for (let depth = 0; depth < 40; depth++) [schema, payload] = [Schema.Struct({ a: schema }), { a: payload }]
    assert.isUndefined(findNew(schema, payload))
  })

  it("a secret in a manifest counts as a declared field, but does not excuse new fields inside it", () => {
    const withCard = Schema.Struct({ card: Schema.Redacted(Plain) })
    const earlier = FieldSet.ofManifest([["Pay", getMask(withCard)]])
    assert.isUndefined(findNew(Plain, { amount: 1, card: { amount: 1 } }, { earlier }))
    assert.strictEqual(findNew(withCard, { card: line }, { earlier }), `the field "card.*"`)
  })

  it("the order of the fields does not change the checksum of a schema", () => {
    const { amount, coupon } = Rich.fields
    assert.strictEqual(declare(Schema.Struct({ coupon, amount })).fields.checksum, declare(Rich).fields.checksum)
    assert.notStrictEqual(declare(Plain).fields.checksum, declare(Rich).fields.checksum)
  })
})
