/** Tests that a date or a number which an operator types into a payload is read as it was meant, or else refused. */
import { assert, it } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { describeSchema } from "../../../src/internal/base/encoding/schemaDescription.ts"
import { findJsonLoss } from "../../../src/internal/tools/admin/display/typedJson.ts"
import { outlinePayload } from "../../../src/internal/tools/admin/servers/payloadOutline.ts"

type AnySchema = Schema.Codec<any, any>

/** Returns a function that casts a payload of this schema, and returns "sent" or the refusal. */
const makeCast = Effect.fnUntraced(function*(name: string, payload: AnySchema) {
  const Server: any = DgenServer.Service<any>()(name, {
    state: Schema.Null,
    messages: { Book: DgenServer.cast({ payload }) }
  })
  const behaviour = Server.behaviour({ init: Effect.succeed(null), handlers: { Book: () => DgenServer.noReply(null) } })
  yield* Server.start(behaviour, { tuid: ["a"], consume: false }) as Effect.Effect<unknown>
  return (value: unknown) =>
    Effect.match(Tenant.transact(Admin.servers.cast(name, ["a"], "Book", value)), {
      onSuccess: () => "sent",
      onFailure: ({ message }) => message
    })
})

const DATES = {
  Date: Schema.Date,
  DateFromString: Schema.DateFromString,
  DateTimeUtc: Schema.DateTimeUtc,
  DateTimeUtcFromString: Schema.DateTimeUtcFromString,
  DateTimeUtcFromDate: Schema.DateTimeUtcFromDate,
  Checked: Schema.Date.check(Schema.isGreaterThanDate(new Date(0)))
}

const REAL = ["2030-03-04", "2032-02-29", "2030-03-04T10:00Z", "2030-03-04T10:00:00.250+01:00", "2030-03-04T10:00-0500"]

const MISREAD = [
  "04.03.2030",
  "03/04/2030",
  "2030-02-31",
  "2030-02-29T10:00:00Z",
  "2030-03-04T10:00:00",
  "2030-03-04 10:00Z",
  "2030-03-04T25:00Z",
  "2030-3-4",
  "4 March 2030",
  "2030",
  "room 5",
  "tomorrow",
  ""
]

for (const [name, schema] of Object.entries(DATES)) {
  it.effect(`a payload of the schema ${name} takes only a real date in ISO 8601, whose time has an offset`, () =>
    Effect.gen(function*() {
      const cast = yield* makeCast(name, Schema.Struct({ at: schema }))
      for (const at of REAL) assert.strictEqual(yield* cast({ at }), "sent", at)
      for (const at of MISREAD) assert.match(yield* cast({ at }), /"at": .*ISO 8601, such as "2030-01-31"/, at)
    }).pipe(Effect.provide(DgenTest.layer())))
}

const Tree: AnySchema = Schema.Struct({
  at: Schema.optionalKey(Schema.Date),
  children: Schema.Array(Schema.suspend((): AnySchema => Tree))
})

class Stay extends Schema.Class<Stay>("Stay")({ at: Schema.DateTimeUtc }) {}

const PLACES: Readonly<Record<string, readonly [AnySchema, (at: string) => unknown]>> = {
  whole: [Schema.Date, (at) => at],
  optional: [Schema.Struct({ at: Schema.optional(Schema.Date) }), (at) => ({ at })],
  nullable: [Schema.Struct({ at: Schema.NullOr(Schema.DateTimeUtc) }), (at) => ({ at })],
  array: [Schema.Array(Schema.Array(Schema.DateFromString)), (at) => [["2030-01-01", at]]],
  record: [Schema.Record(Schema.String, Schema.Tuple([Schema.Int, Schema.Date])), (at) => ({ a: [1, at] })],
  option: [Schema.Option(Schema.Date), (value) => ({ _tag: "Some", value })],
  map: [Schema.ReadonlyMap(Schema.Date, Schema.Int), (at) => [[at, 1]]],
  redacted: [Schema.Struct({ at: Schema.Redacted(Schema.Date) }), (at) => ({ at })],
  class: [Schema.Struct({ stay: Stay }), (at) => ({ stay: { at } })],
  recursive: [Tree, (at) => ({ children: [{ children: [{ at, children: [] }] }] })],
  json: [Schema.fromJsonString(Schema.Struct({ at: Schema.DateFromString })), (at) => JSON.stringify({ at })],
  tagged: [
    Schema.Union([Schema.TaggedStruct("Never", {}), Schema.TaggedStruct("On", { at: Schema.Date })]),
    (at) => ({ _tag: "On", at })
  ],
  beforeString: [Schema.Struct({ at: Schema.Union([Schema.Date, Schema.String]) }), (at) => ({ at })],
  redactedUnion: [Schema.Struct({ at: Schema.Redacted(Schema.Union([Schema.Date, Schema.String])) }), (at) => ({ at })]
}

for (const [name, [schema, toPayload]] of Object.entries(PLACES)) {
  it.effect(`a date is checked wherever it is in a payload: ${name}`, () =>
    Effect.gen(function*() {
      const cast = yield* makeCast(name, schema)
      assert.strictEqual(yield* cast(toPayload("2030-03-04")), "sent")
      const refusal = yield* cast(toPayload("04.03.2030"))
      assert.include(refusal, "ISO 8601")
      assert.notInclude(refusal, "04.03")
    }).pipe(Effect.provide(DgenTest.layer())))
}

it.effect("a text that the schema does not read as a date stays free", () =>
  Effect.gen(function*() {
    const cast = yield* makeCast(
      "Free",
      Schema.Struct({
        note: Schema.String,
        until: Schema.Union([Schema.Date, Schema.String]),
        label: Schema.Union([Schema.String, Schema.Date]),
        pin: Schema.Redacted(Schema.String),
        seats: Schema.Option(Schema.Uint8Array)
      })
    )
    const seats = { _tag: "Some", value: "AQI=" }
    assert.strictEqual(
      yield* cast({ note: "04.03.2030", until: "never", label: "04.03.2030", pin: "1", seats }),
      "sent"
    )
  }).pipe(Effect.provide(DgenTest.layer())))

it.effect("a zoned time needs the offset that its zone has on that day", () =>
  Effect.gen(function*() {
    for (const [index, schema] of [Schema.DateTimeZoned, Schema.DateTimeZonedFromString].entries()) {
      const cast = yield* makeCast(`Zoned${index}`, schema)
      for (const at of ["2030-07-01T10:00:00+02:00[Europe/Berlin]", "2030-07-01T10:00:00+05:30"]) {
        assert.strictEqual(yield* cast(at), "sent")
      }
      for (const at of ["2030-07-01T10:00:00+01:00", "2030-07-01T10:00:00", "2030-02-31T10:00:00+01:00"]) {
        assert.include(yield* cast(`${at}[Europe/Berlin]`), "ISO 8601")
      }
    }
  }).pipe(Effect.provide(DgenTest.layer())))

it.effect("a number in a string must be decimal", () =>
  Effect.gen(function*() {
    for (
      const [index, schema] of [Schema.NumberFromString, Schema.FiniteFromString, Schema.BigIntFromString].entries()
    ) {
      const cast = yield* makeCast(`Amount${index}`, schema)
      assert.strictEqual(yield* cast("-120"), "sent")
      for (const amount of ["", " ", "1,50", "0x10"]) assert.notStrictEqual(yield* cast(amount), "sent", amount)
    }
  }).pipe(Effect.provide(DgenTest.layer())))

it("JSON is refused if its parser would round a number or drop a field", () => {
  for (const json of [`{"id":9007199254740993}`, "[1e999]"]) assert.include(findJsonLoss(json), "rounded")
  assert.include(findJsonLoss(`{"a":{"cents":1,"cents" :2}}`), "twice")
  const exact = [`{"id":"9007199254740993"}`, `[{"a":0.1},{"a":-9007199254740992}]`, `{"a":"\\":","b":"a\\\\"}`, "null"]
  for (const json of exact) assert.isUndefined(findJsonLoss(json), json)
})

it("the form of a payload gives an example for each date", () => {
  const schema = Schema.Struct({
    on: Schema.NullOr(Schema.Date),
    at: Schema.DateTimeUtcFromString,
    note: Schema.String
  })
  const date = `date like "2030-01-31T10:00:00+01:00"`
  assert.strictEqual(outlinePayload(describeSchema(schema)!), `{ "on": ${date} | null, "at": ${date}, "note": string }`)
})
