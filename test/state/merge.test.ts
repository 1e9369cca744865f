/** Two changes of one state, entry by entry (rule R20). */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Option, Schema } from "effect"
import { StateCodec } from "effect-dgen"

class Position extends Schema.Class<Position>("Position")({ x: Schema.Int, y: Schema.Int }) {}

const State = Schema.Struct({
  title: Schema.String,
  note: Schema.optionalKey(Schema.String),
  position: Position,
  point: StateCodec.term(Schema.Struct({ x: Schema.Int, y: Schema.Int })),
  counts: Schema.Record(Schema.String, Schema.Int),
  items: Schema.Array(Schema.Struct({ id: Schema.String, n: Schema.Int }))
})

type State = typeof State["Type"]

const codec = StateCodec.make(State)

const base: State = {
  title: "t",
  position: new Position({ x: 1, y: 1 }),
  point: { x: 1, y: 1 },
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

describe("go together:", () => {
  testMerges("nothing and something", {}, { title: "fresh" }, { title: "fresh" })
  testMerges("something and nothing", { title: "mine" }, {}, { title: "mine" })
  testMerges("two fields", { title: "mine" }, { note: "fresh" }, { title: "mine", note: "fresh" })
  testMerges("two fields of a class", { position: new Position({ x: 5, y: 1 }) }, { position: new Position({ x: 1, y: 6 }) }, {
    position: new Position({ x: 5, y: 6 })
  })
  testMerges("two entries of a record, one of them removed", { counts: { b: 2, c: 3 } }, { counts: { a: 1, b: 9 } }, {
    counts: { b: 9, c: 3 }
  })
  testMerges(
    "two items of a list",
    { items: [{ id: "one", n: 10 }, base.items[1]!, base.items[2]!] },
    { items: [base.items[0]!, { id: "two", n: 20 }, base.items[2]!] },
    { items: [{ id: "one", n: 10 }, { id: "two", n: 20 }, base.items[2]!] }
  )
  testMerges(
    "an item and the order",
    { items: [{ id: "one", n: 10 }, base.items[1]!, base.items[2]!] },
    { items: [base.items[2]!, base.items[0]!, base.items[1]!] },
    { items: [base.items[2]!, { id: "one", n: 10 }, base.items[1]!] }
  )
  testMerges("an item, and one that is gone", { items: [{ id: "one", n: 10 }, ...base.items.slice(1)] }, {
    items: base.items.slice(0, 2)
  }, { items: [{ id: "one", n: 10 }, base.items[1]!] })
})

describe("do not go together:", () => {
  testConflicts("two values of a field", { title: "mine" }, { title: "fresh" })
  testConflicts("the same value from both, of which each may have counted one more", { counts: { a: 2, b: 2 } }, {
    counts: { a: 2, b: 2 }
  })
  testConflicts("one removal by both", { counts: { a: 1 } }, { counts: { a: 1 } })
  testConflicts("two parts of a term", { point: { x: 2, y: 1 } }, { point: { x: 1, y: 2 } })
  testConflicts("two values of an item", { items: [{ id: "one", n: 10 }, ...base.items.slice(1)] }, {
    items: [{ id: "one", n: 11 }, ...base.items.slice(1)]
  })
  testConflicts("two orders", { items: [...base.items, { id: "mine", n: 0 }] }, {
    items: [...base.items, { id: "fresh", n: 0 }]
  })
  testConflicts("an item that was changed, and is gone", { items: base.items.slice(1) }, {
    items: [{ id: "one", n: 11 }, ...base.items.slice(1)]
  })
})

it.effect("what has not even the shape of the schema is refused with its place", () =>
  Effect.gen(function*() {
    const error = yield* Effect.flip(merge({ counts: 7 as unknown as {} }, { counts: { b: 1 } }))
    assert.strictEqual(error.operation, "encode")
    assert.include(error.field, "counts")
  }))
