/** Tests the three-way merge of two changes to one state, entry by entry (rule R20). */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Option, Schema } from "effect"
import { StateCodec } from "effect-dgen"
import { makeCodec } from "./support.ts"

class Position extends Schema.Class<Position>("Position")({ x: Schema.Int, y: Schema.Int }) {}

const State = Schema.Struct({
  title: Schema.String,
  note: Schema.optionalKey(Schema.String),
  position: Position,
  point: StateCodec.term(Schema.Struct({ x: Schema.Int, y: Schema.Int })),
  address: Schema.NullOr(Schema.Struct({ city: Schema.String })),
  counts: Schema.Record(Schema.String, Schema.Int),
  items: Schema.Array(Schema.Struct({ id: Schema.String, n: Schema.Int }))
})

type State = typeof State["Type"]

const codec = makeCodec(State)

const base: State = {
  title: "t",
  position: new Position({ x: 1, y: 1 }),
  point: { x: 1, y: 1 },
  address: { city: "Oslo" },
  counts: { a: 1, b: 2 },
  items: [{ id: "one", n: 1 }, { id: "two", n: 2 }, { id: "three", n: 3 }]
}

const merge = (mine: Partial<State>, fresh: Partial<State>) =>
  codec.merge(base, { ...base, ...mine }, { ...base, ...fresh })

const testMerges = (title: string, mine: Partial<State>, fresh: Partial<State>, expected: Partial<State>) =>
  it.effect(title, () =>
    Effect.gen(function*() {
      const merged = yield* merge(mine, fresh)
      assert.deepStrictEqual(Option.getOrThrow(merged), { ...base, ...expected })
    }))

const testConflicts = (title: string, mine: Partial<State>, fresh: Partial<State>) =>
  it.effect(title, () => Effect.map(merge(mine, fresh), (merged) => assert.isTrue(Option.isNone(merged))))

describe("compatible changes", () => {
  testMerges(
    "a merge keeps the stored change when the local state is unchanged",
    {},
    { title: "fresh" },
    { title: "fresh" }
  )
  testMerges(
    "a merge keeps the local change when the stored state is unchanged",
    { title: "mine" },
    {},
    { title: "mine" }
  )
  testMerges(
    "changes to different fields are merged",
    { title: "mine" },
    { note: "fresh" },
    { title: "mine", note: "fresh" }
  )
  testMerges(
    "changes to different fields of a class are merged",
    { position: new Position({ x: 5, y: 1 }) },
    { position: new Position({ x: 1, y: 6 }) },
    { position: new Position({ x: 5, y: 6 }) }
  )
  testMerges(
    "changes to different record entries, including a removal, are merged",
    { counts: { b: 2, c: 3 } },
    { counts: { a: 1, b: 9 } },
    { counts: { b: 9, c: 3 } }
  )
  testMerges(
    "changes to different list items are merged",
    { items: [{ id: "one", n: 10 }, base.items[1]!, base.items[2]!] },
    { items: [base.items[0]!, { id: "two", n: 20 }, base.items[2]!] },
    { items: [{ id: "one", n: 10 }, { id: "two", n: 20 }, base.items[2]!] }
  )
  testMerges(
    "a change to an item is merged with a reordering of the list",
    { items: [{ id: "one", n: 10 }, base.items[1]!, base.items[2]!] },
    { items: [base.items[2]!, base.items[0]!, base.items[1]!] },
    { items: [base.items[2]!, { id: "one", n: 10 }, base.items[1]!] }
  )
  testMerges(
    "a change to an item is merged with the removal of another item",
    { items: [{ id: "one", n: 10 }, ...base.items.slice(1)] },
    { items: base.items.slice(0, 2) },
    { items: [{ id: "one", n: 10 }, base.items[1]!] }
  )
})

describe("conflicting changes", () => {
  testConflicts("different changes to the same field conflict", { title: "mine" }, { title: "fresh" })
  testConflicts(
    "identical changes to an entry conflict, because each may be an increment",
    { counts: { a: 2, b: 2 } },
    {
      counts: { a: 2, b: 2 }
    }
  )
  testConflicts(
    "setting a struct to null conflicts with a change to it",
    { address: null },
    { address: { city: "Rome" } }
  )
  it.effect("two structs that replace null conflict", () =>
    Effect.map(
      codec.merge({ ...base, address: null }, base, { ...base, address: { city: "Rome" } }),
      (merged) => assert.isTrue(Option.isNone(merged))
    ))
  testConflicts("two removals of the same entry conflict", { counts: { a: 1 } }, { counts: { a: 1 } })
  testConflicts("changes to different parts of a term conflict", { point: { x: 2, y: 1 } }, { point: { x: 1, y: 2 } })
  testConflicts("different changes to the same item conflict", {
    items: [{ id: "one", n: 10 }, ...base.items.slice(1)]
  }, {
    items: [{ id: "one", n: 11 }, ...base.items.slice(1)]
  })
  testConflicts(
    "two changes to the order of a list conflict",
    { items: [...base.items, { id: "mine", n: 0 }] },
    { items: [...base.items, { id: "fresh", n: 0 }] }
  )
  testConflicts(
    "a change to an item conflicts with its removal",
    { items: base.items.slice(1) },
    { items: [{ id: "one", n: 11 }, ...base.items.slice(1)] }
  )
})

it.effect("a merge rejects a state of the wrong shape and reports the field", () =>
  Effect.gen(function*() {
    const error = yield* Effect.flip(merge({ counts: 7 as unknown as {} }, { counts: { b: 1 } }))
    assert.strictEqual(error.operation, "encode")
    assert.include(error.field, "counts")
  }))
