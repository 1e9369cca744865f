/** A server looks for parts that are not frozen only if its schema allows one. */
import { assert, it } from "@effect/vitest"
import { Effect, Schema, SchemaTransformation } from "effect"
import { mayHaveUnfrozenParts } from "../../../src/internal/server/state/snapshot.ts"

type Codec = Schema.Codec<any, any>

const PLACES: Record<string, (part: Codec) => Codec> = {
  "a field": (part) => Schema.Struct({ part: Schema.optionalKey(part) }),
  "a record": (part) => Schema.Record(Schema.String, part),
  "a list with a default": (part) =>
    Schema.Struct({ list: Schema.Array(Schema.NullOr(part)).pipe(Schema.withDecodingDefaultKey(Effect.succeed([]))) }),
  "a schema class": (part) => class Box extends Schema.Class<Box>("Box")({ part }) {},
  "Effect's containers": (part) =>
    Schema.HashMap(Schema.String, Schema.Chunk(Schema.Option(Schema.Result(Schema.Redacted(part), Schema.String)))),
  "maps and sets": (part) => Schema.ReadonlyMap(Schema.String, Schema.ReadonlySet(Schema.HashSet(part))),
  "a recursive schema": (part) => {
    const Tree: Codec = Schema.Struct({ children: Schema.Array(Schema.suspend(() => Tree)), part })
    return Tree
  }
}

const FROZEN: ReadonlyArray<Codec> = [
  Schema.FiniteFromString,
  Schema.Json,
  Schema.MutableJson,
  Schema.DateFromString,
  Schema.DateTimeUtc,
  Schema.DateTimeZoned,
  Schema.Duration,
  Schema.BigDecimal
]

const UNFROZEN: ReadonlyArray<Codec> = [
  Schema.Uint8Array,
  Schema.URLFromString,
  Schema.instanceOf(WeakMap),
  Schema.String.pipe(Schema.decodeTo(
    Schema.Unknown,
    SchemaTransformation.transform<unknown, string>({ decode: (text) => new URL(text), encode: String })
  ))
]

for (const [name, place] of Object.entries(PLACES)) {
  it(`a type that freezing does not protect is found in ${name}, and no other type is`, () => {
    const find = (parts: ReadonlyArray<Codec>) => parts.map((part) => mayHaveUnfrozenParts(place(part)))
    assert.deepStrictEqual(find(FROZEN), FROZEN.map(() => false))
    assert.deepStrictEqual(find(UNFROZEN), UNFROZEN.map(() => true))
  })
}

it("an unknown value without a transformation is frozen, because it is stored as JSON", () => {
  assert.isFalse(mayHaveUnfrozenParts(Schema.Struct({ snapshot: Schema.Unknown })))
})
