/** Tests in which places of a schema a rename is noticed, and which changes are no rename. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { MemoryBackend, Tenant } from "effect-dgen"
import { DataReleases } from "../../../src/internal/jobs/storage/dataFields.ts"
import { DeclaredFields } from "../../../src/internal/store/fields/declaredFields.ts"
import { FieldSet } from "../../../src/internal/store/fields/fieldSet.ts"
import { findRenamedField, noteRelease, readReleases } from "../../../src/internal/store/fields/renamedFields.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"

type AnySchema = Schema.Codec<any, any>

/** Starts one release for each schema, and returns the beginning of what the last one says about a stored value. */
const judge = (schemas: ReadonlyArray<AnySchema>, json: unknown) =>
  Effect.forEach(schemas, (schema) =>
    Tenant.transact(withAttempt((tx) => {
      const declared = new DeclaredFields([["Pay", schema]])
      const rows = DataReleases.in(tx.prefix, ["pay"])
      return Effect.map(readReleases(tx, rows), (stored) => {
        const { replacements } = noteRelease(tx, rows, stored, { declared, elsewhere: FieldSet.union(), isStart: true })
        return findRenamedField(declared, replacements, { name: "Pay", json })?.replace(/, so its .*/, "")
      })
    }))).pipe(
      Effect.map((verdicts) => verdicts.at(-1)),
      Effect.provide(Layer.provide(Tenant.layer(["renames"]), MemoryBackend.layer), { local: true })
    )

const struct = (...names: ReadonlyArray<string>) =>
  Schema.Struct(Object.fromEntries(names.map((name) => [name, Schema.optional(Schema.Int)])))

const [Credit, Balance] = [struct("credit"), struct("balance")]

const old = { credit: 100 }

const tree = (item: AnySchema): AnySchema => {
  const Tree: AnySchema = Schema.Struct({ item, children: Schema.Array(Schema.suspend(() => Tree)) })
  return Tree
}

/** Builds a new schema at each level. */
const chain = (item: AnySchema): AnySchema =>
  Schema.Struct({ item, next: Schema.optionalKey(Schema.suspend(() => chain(item))) })

const PLACES: Record<string, readonly [wrap: (item: AnySchema) => AnySchema, json: unknown, path: string]> = {
  "a list": [Schema.Array, [{}, old], "*.credit"],
  "a record": [(item) => Schema.Record(Schema.String, item), { ada: old }, "*.credit"],
  "a map": [(item) => Schema.ReadonlyMap(Schema.String, item), [["ada", old]], "*.*.credit"],
  "a redacted value": [(item) => Schema.Struct({ card: Schema.Redacted(item) }), { card: old }, "card.*"],
  "a recursive schema": [tree, { item: {}, children: [{ item: old, children: [] }] }, "children.*.item.credit"],
  "a schema without an end": [chain, { item: {}, next: { item: old } }, "next.item.credit"],
  "a member of a union that has several tags": [
    (item) =>
      Schema.Union([
        Schema.TaggedStruct("Gift", { item: struct("credit", "balance") }),
        Schema.Struct({ _tag: Schema.Literals(["Card", "Debit"]), item })
      ]),
    { _tag: "Card", item: old },
    "item.credit"
  ],
  "a union whose other member has both names": [
    (item) =>
      Schema.Union([
        Schema.TaggedStruct("Gift", { item: struct("credit", "balance") }),
        Schema.TaggedStruct("Card", { item })
      ]),
    { _tag: "Card", item: old },
    "item.credit"
  ]
}

for (const [place, [wrap, json, path]] of Object.entries(PLACES)) {
  it.effect(`a rename in ${place} is noticed`, () =>
    Effect.map(
      judge([wrap(Credit), wrap(Balance)], json),
      (verdict) => assert.strictEqual(verdict, `the field "${path}" seems to be renamed to "balance"`)
    ))
}

it.effect("a rename is noticed if the new field is null, or if several new fields could hold the value", () =>
  Effect.gen(function*() {
    assert.isDefined(yield* judge([Credit, Balance], { credit: 100, balance: null }))
    assert.include(yield* judge([Credit, struct("balance", "limit")], old), `"balance" or "limit"`)
  }))

it.effect("a rename is still noticed after a hundred further releases", () =>
  Effect.gen(function*() {
    const later = Array.from({ length: 100 }, (_, index) => struct("balance", `extra${index}`))
    assert.include(yield* judge([Credit, Balance, ...later], old), `renamed to "balance"`)
  }))

const HARMLESS: Record<string, readonly [schemas: ReadonlyArray<AnySchema>, json: unknown]> = {
  "the old field is null": [[Credit, Balance], { credit: null }],
  "the data has both fields": [[Credit, Balance], { credit: 100, balance: 5 }],
  "the new field has another type": [[Credit, Schema.Struct({ note: Schema.optional(Schema.String) })], old],
  "a release has declared both fields": [[Credit, struct("credit", "balance"), Balance], old],
  "the empty sibling is older than the removal": [[struct("credit", "level"), struct("level", "tip")], {
    ...old,
    tip: 1
  }],
  "the new field is in another struct": [
    [Schema.Struct({ a: struct("credit", "x"), b: struct("x") }), Schema.Struct({ a: struct("x"), b: Balance })],
    { a: old, b: {} }
  ]
}

for (const [reason, [schemas, json]] of Object.entries(HARMLESS)) {
  it.effect(`a dropped field is not renamed if ${reason}`, () =>
    Effect.map(judge(schemas, json), (one) => assert.isUndefined(one)))
}
