/** Tests that the redacted parts of a schema are hidden in encoded data and in schema errors. */
import { assert, describe, it } from "@effect/vitest"
import { Redacted, Result, Schema, SchemaGetter } from "effect"
import * as util from "node:util"
import { getCodec, getValidator } from "../../../src/internal/base/encoding/codec.ts"
import { getMask } from "../../../src/internal/base/redaction/deriveMask.ts"
import { redact } from "../../../src/internal/base/redaction/mask.ts"

const SECRET = "4111-1111"

class Card extends Schema.Class<Card>("Card")({ number: Schema.Redacted(Schema.String), name: Schema.String }) {}

interface Tree {
  readonly key: Redacted.Redacted<string>
  readonly within: ReadonlyArray<Tree>
}
const Tree: Schema.Codec<Tree, any> = Schema.Struct({
  key: Schema.Redacted(Schema.String),
  within: Schema.Array(Schema.suspend((): Schema.Codec<Tree, any> => Tree))
})

const secret = Redacted.make(SECRET)

/** Each case has a schema, a value that contains the secret, and a string that must stay visible. */
const schemas: Readonly<Record<string, readonly [Schema.Codec<any, any>, unknown, string]>> = {
  "the whole value": [Schema.Redacted(Schema.String), secret, "redacted"],
  "a RedactedFromValue": [Schema.RedactedFromValue(Schema.String), secret, "redacted"],
  "a type that the application declares": [
    Schema.String.pipe(Schema.decodeTo(Schema.declare(Redacted.isRedacted), {
      decode: SchemaGetter.transform((text: string) => Redacted.make(text)),
      encode: SchemaGetter.transform((wrapped) => String(Redacted.value(wrapped)))
    })),
    secret,
    "redacted"
  ],
  "a field": [Schema.Struct({ card: Schema.Redacted(Schema.String), name: Schema.String }), {
    card: secret,
    name: "Ada"
  }, "Ada"],
  "an item of a list": [Schema.Array(Schema.Redacted(Schema.String)), [secret, secret], "redacted"],
  "an element of a tuple": [Schema.Tuple([Schema.String, Schema.Redacted(Schema.String)]), ["Ada", secret], "Ada"],
  "a value of a record": [Schema.Record(Schema.String, Schema.Redacted(Schema.String)), { Ada: secret }, "Ada"],
  "a member of a union": [Schema.Union([Schema.Int, Schema.Redacted(Schema.String)]), secret, "redacted"],
  "an optional field": [Schema.Struct({ card: Schema.optionalKey(Schema.Redacted(Schema.String)) }), {
    card: secret
  }, "card"],
  "a field of a class": [Card, new Card({ number: secret, name: "Ada" }), "Ada"],
  "a field of a recursive schema": [Tree, { key: secret, within: [{ key: secret, within: [] }] }, "within"]
}

const printed = (value: unknown) => util.inspect(value, { depth: 20 }) + JSON.stringify(value) + String(value)

describe("schema redaction", () => {
  for (const [where, [schema, value, visibleText]] of Object.entries(schemas)) {
    it(`redact hides a secret that is ${where} and shows the rest`, () => {
      const data = Result.getOrThrow(getCodec(schema).encode(value))
      assert.include(printed(data), SECRET)
      const shown = printed(redact(getMask(schema), data))
      assert.notInclude(shown, SECRET)
      assert.include(shown, visibleText)
    })
    it(`decoding errors do not reveal a secret that is ${where}`, () => {
      for (const data of [SECRET, [SECRET], { card: { deep: SECRET } }, { number: [SECRET] }, { Ada: [SECRET] }]) {
        assert.notInclude(JSON.stringify(getCodec(schema).decode(data)), SECRET)
      }
    })
  }
  it("redact returns the data unchanged when the schema has no secrets", () => {
    const data = { a: "a", b: ["2020-01-01T00:00:00.000Z"] }
    assert.strictEqual(redact(getMask(Schema.Struct({ a: Schema.String, b: Schema.Array(Schema.Date) })), data), data)
  })

  const leakingCheck = Schema.String.check(
    Schema.makeFilter((text: string) => text.length > 100 || `too short: ${text}`)
  )
  const throwing = Schema.String.pipe(Schema.decodeTo(Schema.String, {
    decode: SchemaGetter.transform((text: string) => {
      throw new Error(`cannot read ${text}`)
    }),
    encode: SchemaGetter.transform((text: string) => {
      throw new Error(`cannot write ${text}`)
    })
  }))
  for (
    const [label, inner] of [
      ["a check includes it in its message", leakingCheck],
      ["a transformation includes it in an exception", throwing]
    ] as const
  ) {
    it(`schema errors hide a secret when ${label}`, () => {
      const schema = Schema.Struct({ card: Schema.Redacted(inner), n: Schema.Int })
      for (
        const result of [
          getCodec(schema).decode({ card: SECRET, n: 1 }),
          getCodec(schema).encode({ card: secret, n: 1 }),
          getValidator(schema)({ card: secret, n: 1 })
        ]
      ) {
        assert.notInclude(JSON.stringify(result), SECRET)
      }
      const other = getCodec(schema).decode({ card: "x".repeat(200), n: "none" })
      if (label.includes("check")) assert.include(JSON.stringify(other), "Expected number")
    })
  }
})

describe("schema errors", () => {
  it("a schema error names no key from inside a secret", () => {
    const schema = Schema.Struct({ pins: Schema.Redacted(Schema.Record(Schema.String, Schema.Int)) })
    const problem = Result.getOrThrow(Result.flip(getCodec(schema).decode({ pins: { [SECRET]: "none" } })))
    assert.deepStrictEqual(problem, { field: "pins", problem: "Expected number" })
  })

  it("a schema error omits the text of a check on a struct that contains a secret", () => {
    const schema = Schema.Struct({ card: Schema.Redacted(Schema.String) })
      .check(Schema.makeFilter(({ card }) => `rejected ${Redacted.value(card)}`))
    for (const result of [getCodec(schema).decode({ card: SECRET }), getCodec(schema).encode({ card: secret })]) {
      assert.isTrue(Result.isFailure(result))
      assert.notInclude(JSON.stringify(result), SECRET)
    }
  })

  it("a schema error reveals no key or value of a secret whose field is stored under another name", () => {
    const Pin = Schema.String.check(Schema.makeFilter((text) => `rejected ${text}`))
    const schema = Schema.Struct({
      pins: Schema.RedactedFromValue(Schema.Record(Schema.String, Pin)),
      card: Schema.optionalKey(Schema.Redacted(Schema.String).check(Schema.makeFilter((card) => Redacted.value(card))))
    })
      .pipe(Schema.encodeKeys({ pins: "codes", card: "number" }))
    for (const value of [{ pins: Redacted.make({ [SECRET]: SECRET }) }, { pins: Redacted.make({}), card: secret }]) {
      assert.notInclude(JSON.stringify(Result.getOrThrow(Result.flip(getCodec(schema).encode(value)))), SECRET)
    }
  })
})
