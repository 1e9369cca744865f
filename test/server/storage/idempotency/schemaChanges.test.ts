/** A deploy that changes a payload's schema comes between a call and its retry. */
import { assert, it } from "@effect/vitest"
import { Effect, Option, Schema, SchemaGetter } from "effect"
import { DgenServer } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"

type AnySchema = Schema.Codec<any, any>

const define = (payload: AnySchema) => {
  class Till extends DgenServer.Service<Till>()("Till", {
    state: Schema.Int,
    messages: { Pay: DgenServer.call({ payload, success: Schema.Int }) }
  }) {}
  return Till
}

const start = (payload: AnySchema) => {
  const Till = define(payload)
  const till = Till.behaviour({ init: Effect.succeed(0), handlers: { Pay: (_, n) => DgenServer.reply(n + 1, n + 1) } })
  return Till.start(till, { tuid: ["one"] })
}

/** Runs a release for one call, and returns the number of the payment or the tag of the error. */
const pay = Effect.fnUntraced(function*(sender: AnySchema, payload: unknown, receiver = sender) {
  yield* start(receiver)
  const client = yield* define(sender).client({ tuid: ["one"] })
  return yield* Effect.catch(client.call("Pay", payload, { idempotencyKey: "k" }), ({ _tag }) => Effect.succeed(_tag))
}, Effect.scoped)

const Old = Schema.Struct({ cents: Schema.Int })
const New = Schema.Struct({
  ...Old.fields,
  currency: Schema.String.pipe(Schema.withDecodingDefaultKey(Effect.succeed("EUR"))),
  tags: Schema.Array(Schema.String).pipe(Schema.withDecodingDefault(Effect.succeed([]))),
  coupon: Schema.OptionFromOptionalKey(Schema.String),
  note: Schema.optional(Schema.String)
})
const OLD = { cents: 5 }
const NEW = { cents: 5, currency: "EUR", tags: [], coupon: Option.none(), note: undefined }

const PLACES: Record<string, (schema: any, value: any) => readonly [AnySchema, unknown]> = {
  "the payload": (schema, value) => [schema, value],
  "a struct with renamed keys": (schema: typeof Old, value) => [schema.pipe(Schema.encodeKeys({ cents: "c" })), value],
  "the items of a list with a default": (schema: AnySchema, value) => [
    Schema.Struct({ items: Schema.Array(schema).pipe(Schema.withDecodingDefaultKey(Effect.succeed([]))) }),
    { items: [value] }
  ],
  "a member of a union": (schema: AnySchema, value) => [Schema.NullOr(schema), value],
  "the values of a record": (schema: AnySchema, value) => [Schema.Record(Schema.String, schema), { a: value }],
  "the values of a map": (schema: AnySchema, value) => [Schema.ReadonlyMap(Schema.Int, schema), new Map([[1, value]])],
  "an option": (schema: AnySchema, value) => [Schema.Option(schema), Option.some(value)],
  "an option that is sent as null": (schema: AnySchema, value) => [Schema.OptionFromNullOr(schema), Option.some(value)],
  "a JSON string": (schema: AnySchema, value) => [Schema.fromJsonString(schema), value],
  "a class": (schema: typeof Old, value) => {
    class Payment extends Schema.Class<Payment>("Payment")(schema.fields) {}
    return [Payment, new Payment(value)]
  }
}

for (const [name, place] of Object.entries(PLACES)) {
  const releases = [place(Old, OLD), place(New, NEW)]
  for (const [change, order] of [["added to", releases], ["removed from", releases.toReversed()]] as const) {
    it.effect(`a retry gets the first reply after fields with defaults were ${change} ${name}`, () =>
      Effect.gen(function*() {
        for (const release of order) assert.strictEqual(yield* pay(...release), 1)
        assert.strictEqual(yield* pay(...place(New, { ...NEW, currency: "USD" })), "IdempotencyKeyReused")
      }).pipe(Effect.provide(DgenTest.layer())))
  }
}

it.effect("a retry gets the first reply although the first receiver has ignored one of its fields", () =>
  Effect.gen(function*() {
    // A receiver ignores only the fields that an earlier one has declared.
    yield* Effect.scoped(start(New))
    for (const receiver of [Old, New]) assert.strictEqual(yield* pay(New, { ...NEW, note: "gift" }, receiver), 1)
  }).pipe(Effect.provide(DgenTest.layer())))

it.effect("payloads that cannot be compared after decoding are compared as they were sent", () =>
  Effect.gen(function*() {
    const Opaque = Schema.Int.pipe(Schema.decodeTo(Schema.Any, {
      decode: SchemaGetter.transform((cents) => () => cents),
      encode: SchemaGetter.transform((getCents) => getCents())
    }))
    const replies = yield* Effect.forEach([5, 5, 6], (cents) => pay(Opaque, () => cents))
    assert.deepStrictEqual(replies, [1, 1, "IdempotencyKeyReused"])
  }).pipe(Effect.provide(DgenTest.layer())))
