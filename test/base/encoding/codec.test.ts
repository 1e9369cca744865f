/** Tests that the payload codec keeps the properties that distinguish union members, at any position in a schema. */
import { assert, it } from "@effect/vitest"
import { Result, Schema } from "effect"
import { getCodec } from "../../../src/internal/base/encoding/codec.ts"

const Form = Schema.Union([Schema.Struct({ a: Schema.Int }), Schema.Struct({ a: Schema.Int, b: Schema.Int })])
const form = { a: 1, b: 2 }

const positions = {
  "at the top level": [Form, form],
  "in an array": [Schema.Array(Form), [form]],
  "in a tuple": [Schema.Tuple([Form]), [form]],
  "in a struct": [Schema.Struct({ form: Form }), { form }],
  "in a record": [Schema.Record(Schema.String, Form), { form }]
} as const

for (const [where, [schema, value]] of Object.entries(positions)) {
  it(`the wider member of a union keeps all its properties when encoded ${where}`, () =>
    assert.deepStrictEqual(Result.getOrThrow(getCodec(schema).encode(value)), value))
}
