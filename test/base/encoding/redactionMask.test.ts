/** Tests the redaction masks of schemas that move or disguise a secret. `redactionMask.slow.test.ts` generates schemas. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Option, Redacted, Result, Schema, SchemaGetter } from "effect"
import { getCodec } from "../../../src/internal/base/encoding/codec.ts"
import { getMask, hasSecret } from "../../../src/internal/base/redaction/deriveMask.ts"
import { type Mask, redact } from "../../../src/internal/base/redaction/mask.ts"
import { maskOfVersion, mergeMasks } from "../../../src/internal/base/redaction/maskVersions.ts"
import { decodeMask, encodeMask } from "../../../src/internal/base/redaction/storedMask.ts"
import { toDisplayValue } from "../../../src/internal/tools/admin/display/values.ts"
import { describeIgnored } from "../../../src/internal/tools/deployment/ignoredFields.ts"
import { SECRET } from "../../support/secretSchemas.ts"

type Codec = Schema.Codec<any, any>

const shown = (mask: Mask, data: unknown) =>
  JSON.stringify(toDisplayValue(data, 0, { mask: decodeMask(encodeMask(mask)), values: true }))

const Text = Schema.String
const Pin = Schema.RedactedFromValue(Text)
const Card = Schema.Struct({ pin: Pin })
const PlainCard = Schema.Struct({ pin: Text })
const pin = Redacted.make(SECRET)

const encoding = (encode: (input: any) => unknown) => ({
  decode: SchemaGetter.forbidden<any, any>(() => "only for encoding"),
  encode: SchemaGetter.transform<any, any>(encode)
})

const storedAs = (schema: Codec, stored: Codec, encode: (input: any) => unknown): Codec =>
  stored.pipe(Schema.decodeTo(schema, encoding(encode)))

const box = (content: Codec, annotations: Record<string, unknown>) =>
  Schema.declareConstructor<unknown>()([content], () => Effect.succeed, annotations)

const WithHint = Schema.Struct({ pin: Text, hint: Schema.optionalKey(Text) })
const orPlainCard = (kind: Codec) => Schema.Union([Schema.Struct({ kind, pin: Pin }), PlainCard])

const DISGUISES: Record<string, readonly [schema: Codec, value: unknown]> = {
  "a renamed field": [Card.pipe(Schema.encodeKeys({ pin: "code" })), { pin }],
  "a JSON string": [Schema.fromJsonString(Card), { pin }],
  "an unchanged struct whose stored schema has no secret": [PlainCard.pipe(Schema.decodeTo(Card)), { pin }],
  "a copy in another field": [storedAs(Card, WithHint, ({ pin }) => ({ pin, hint: String(pin) })), { pin }],
  "a copy that only some values have": [
    storedAs(Card, WithHint, ({ pin }) => pin.length > 4 ? { pin, hint: pin } : { pin }),
    { pin }
  ],
  "a changed field": [storedAs(Card, PlainCard, ({ pin }) => ({ pin: pin.trim() })), { pin }],
  "the key of a record": [
    storedAs(
      Schema.Record(Text, Pin),
      Schema.Record(Text, Text),
      (pins) => Object.fromEntries(Object.entries(pins).map(([name, pin]) => [pin, name]))
    ),
    { ada: pin }
  ],
  "a tuple that is stored as a struct": [storedAs(Schema.Tuple([Pin]), PlainCard, (pins) => ({ pin: pins[0] })), [pin]],
  "an Option that is unwrapped": [storedAs(Schema.Option(Pin), Text, Option.getOrNull), Option.some(pin)],
  "an Option that is unwrapped twice": [
    storedAs(Schema.Option(Schema.Redacted(Text)), Text, ({ value }) => Redacted.value(value)),
    Option.some(pin)
  ],
  "an Option that is unwrapped after its content": [
    storedAs(
      storedAs(Schema.Option(Schema.Redacted(Text)), Schema.Option(Text), Option.map(Redacted.value)),
      Text,
      Option.getOrNull
    ),
    Option.some(pin)
  ],
  "a declared container": [
    box(Schema.Redacted(Text), { toCodecJson: () => Schema.link()(Text, encoding(({ pin }) => Redacted.value(pin))) }),
    { pin }
  ],
  "a union member without its optional tag": [orPlainCard(Schema.optionalKey(Schema.Literal("card"))), { pin }],
  "a union member whose tag is stored as a number": [orPlainCard(Schema.Literal(1).transform("card")), {
    kind: "card",
    pin
  }]
}

/** Builds a new schema at each level, so that a search for a secret has no end. */
const endless = (): Codec => Schema.Struct({ next: Schema.optionalKey(Schema.suspend(endless)) })

describe("redaction masks", () => {
  for (const [disguise, [schema, value]] of Object.entries(DISGUISES)) {
    it(`a mask hides a secret in ${disguise}`, () => {
      const data = Result.getOrThrow(getCodec(schema).encode(value))
      assert.include(JSON.stringify(data), SECRET)
      assert.notInclude(shown(getMask(schema), data), SECRET)
      assert.isTrue(hasSecret(schema))
    })
  }

  it("a schema that is endless or throws counts as secret", () => {
    for (const schema of [endless(), Schema.suspend((): Codec => assert.fail("not defined yet"))]) {
      assert.isTrue(hasSecret(schema))
      assert.notInclude(shown(mergeMasks(getMask(Text), getMask(schema)), SECRET), SECRET)
    }
  })

  it("an old field is hidden if it is unclear what a migration to a version with a secret has made of it", () => {
    const members = [Schema.TaggedStruct("A", {}), Schema.TaggedStruct("B", { pin: Text, code: Pin })]
    for (const later of [Schema.Union(members), Schema.Array(Pin)]) {
      assert.notInclude(shown(maskOfVersion([getMask(PlainCard), getMask(later)], 1), { pin: SECRET }), SECRET)
    }
  })

  it("a value of a version that has no mask is hidden", () => {
    assert.notInclude(shown(maskOfVersion([getMask(PlainCard)], 2), { pin: SECRET }), SECRET)
  })

  it("a deployment check does not name an unknown field deep inside a secret", () => {
    const schema = Schema.Redacted(Schema.Struct({ card: PlainCard }))
    const [cause] = describeIgnored("the state", schema, { card: { pin: "", [SECRET]: 1 } })
    assert.include(cause, "card.*")
  })

  it("a mask hides fields, union members and types that its schema does not describe", () => {
    const mask = getMask(Schema.Struct({
      name: Schema.String,
      age: Schema.Number,
      pair: Schema.Tuple([Schema.String]),
      login: Schema.Union([Schema.TaggedStruct("Email", { value: Schema.String }), Schema.TaggedStruct("None", {})])
    }))
    const unknown: ReadonlyArray<object> = [
      { password: SECRET },
      { age: SECRET },
      { age: { nested: SECRET } },
      { pair: ["first", SECRET] },
      { pair: { 0: SECRET } },
      { login: { _tag: "Password", value: SECRET } },
      { constructor: SECRET }
    ]
    for (const fields of unknown) {
      const text = shown(mask, { name: "Ada", ...fields })
      assert.notInclude(text, SECRET)
      assert.include(text, "Ada")
    }
    assert.notInclude(shown(mask, SECRET), SECRET)
  })

  it("a damaged stored mask hides everything", () => {
    for (const table of [undefined, false, [], [[["any"]]], [[[], [[false, [], [["password", 7]], -1]]]]]) {
      assert.notInclude(JSON.stringify(redact(decodeMask(table), { password: SECRET, other: SECRET })), SECRET)
    }
  })
})
