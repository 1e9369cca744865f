/** Tests the key layout of a state, the writes of an update, and the rejection of invalid states. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { StateCodec } from "effect-dgen"
import { byTier } from "../../support/tier.ts"
import { makeCodec, makeTestState, rows, takeMutations, testLayer, transactOnState } from "./support.ts"

const MANY = byTier({ quick: 5_000, full: 100_000 })

const Item = Schema.Struct({ id: Schema.String, n: Schema.Int })
const State = Schema.Struct({
  a: Schema.Int,
  b: Schema.optionalKey(Schema.String),
  list: Schema.Array(Item),
  record: Schema.Record(Schema.String, Schema.Int)
})

const items = (...ids: ReadonlyArray<string>) => ids.map((id) => ({ id, n: 0 }))
const test = (title: string, body: Effect.Effect<unknown, unknown, any>) =>
  it.effect(title, () => Effect.provide(body, testLayer) as Effect.Effect<unknown, unknown>)

const failure = <A>(schema: any, value: A) => Effect.flip(makeTestState(schema).write(value))

describe("StateCodec", () => {
  describe("key layout", () => {
    test(
      "a state uses one key per entry and two keys per list item",
      Effect.gen(function*() {
        yield* makeTestState(State).write({ a: 1, list: items("x"), record: { k: 2 } })
        assert.deepStrictEqual((yield* rows).map((row) => row.key), [
          [1],
          [1, "a", 0, 1, 1],
          [1, "list", 2],
          [1, "list", 2, "x"],
          [1, "list", 2, "x", 0, 1, 1],
          [1, "record", 1],
          [1, "record", 1, "k", 0, 1, 1]
        ])
      })
    )
    test(
      "a nested struct is split, but a struct in a collection is split only if it contains a collection",
      Effect.gen(function*() {
        const Split = Schema.Struct({ id: Schema.String, inner: Schema.Struct({ tags: Schema.Array(Item) }) })
        const schema = Schema.Struct({
          one: Schema.Struct({ x: Schema.Int }),
          many: Schema.Record(Schema.String, Schema.Struct({ x: Schema.Int })),
          splits: Schema.Array(Split)
        })
        yield* makeTestState(schema).write({
          one: { x: 1 },
          many: { k: { x: 1 } },
          splits: [{ id: "s", inner: { tags: items("t") } }]
        })
        assert.deepStrictEqual((yield* rows).map((row) => row.key), [
          [1],
          [1, "many", 1],
          [1, "many", 1, "k", 0, 1, 1],
          [1, "one", 1],
          [1, "one", 1, "x", 0, 1, 1],
          [1, "splits", 2],
          [1, "splits", 2, "s"],
          [1, "splits", 2, "s", 1],
          [1, "splits", 2, "s", 1, "id", 0, 1, 1],
          [1, "splits", 2, "s", 1, "inner", 1],
          [1, "splits", 2, "s", 1, "inner", 1, "tags", 2],
          [1, "splits", 2, "s", 1, "inner", 1, "tags", 2, "t"],
          [1, "splits", 2, "s", 1, "inner", 1, "tags", 2, "t", 0, 1, 1]
        ])
      })
    )
    test(
      "a recursive schema is split down to the point of recursion",
      Effect.gen(function*() {
        interface Tree {
          readonly id: string
          readonly children: ReadonlyArray<Tree>
        }
        const Tree = Schema.Struct({
          id: Schema.String,
          children: Schema.Array(Schema.suspend((): Schema.Codec<Tree> => Tree))
        })
        yield* makeTestState(Tree).write({ id: "r", children: [{ id: "c", children: [{ id: "d", children: [] }] }] })
        assert.deepStrictEqual((yield* rows).map((row) => row.key), [
          [1],
          [1, "children", 2],
          [1, "children", 2, "c"],
          [1, "children", 2, "c", 0, 1, 1],
          [1, "id", 0, 1, 1]
        ])
      })
    )
    test(
      "annotations override the default key layout",
      Effect.gen(function*() {
        const schema = Schema.Struct({
          whole: StateCodec.term(State),
          list: Schema.Array(StateCodec.assigns(Item)),
          sure: Schema.optionalKey(StateCodec.components(Schema.Array(Item).check(Schema.isMaxLength(9))))
        })
        yield* makeTestState(schema).write({
          whole: { a: 1, list: [], record: {} },
          list: items("x"),
          sure: items("y")
        })
        assert.deepStrictEqual((yield* rows).map((row) => row.key), [
          [1],
          [1, "list", 2],
          [1, "list", 2, "x"],
          [1, "list", 2, "x", 1],
          [1, "list", 2, "x", 1, "id", 0, 1, 1],
          [1, "list", 2, "x", 1, "n", 0, 1, 1],
          [1, "sure", 2],
          [1, "sure", 2, "y"],
          [1, "sure", 2, "y", 0, 1, 1],
          [1, "whole", 0, 1, 1]
        ])
      })
    )
    test(
      "the last storage annotation wins, before or after a check",
      Effect.gen(function*() {
        const list = StateCodec.components(Schema.Array(Item)).check(Schema.isMaxLength(9))
        yield* makeTestState(
          Schema.Struct({ a: list, b: StateCodec.term(list), c: StateCodec.components(StateCodec.term(list)) })
        )
          .write({ a: [], b: [], c: [] })
        assert.deepStrictEqual((yield* rows).map((row) => row.key), [[1], [1, "a", 2], [1, "b", 0, 1, 1], [1, "c", 2]])
      })
    )
    it("a codec rejects an inapplicable annotation and reports its path", () => {
      const renamed = Schema.Struct({ a: Schema.Int }).pipe(Schema.encodeKeys({ a: "b" }))
      assert.throws(
        () => makeCodec(Schema.Struct({ x: StateCodec.assigns(renamed) })),
        "StateCodec.assigns: the state at \"x\""
      )
      assert.throws(
        () => makeCodec(StateCodec.components(Schema.Array(Schema.String))),
        "StateCodec.components: the state is not"
      )
    })
    test(
      "a list or struct in a union with null or undefined is still split",
      Effect.gen(function*() {
        const schema = Schema.Struct({
          list: Schema.optional(Schema.Array(Item)),
          inner: Schema.NullOr(Schema.Struct({ x: Schema.Int }))
        })
        const state = makeTestState(schema)
        yield* state.write({ list: items("a", "b"), inner: { x: 1 } })
        assert.lengthOf(
          yield* state.writeAndRecord({ ...state.value, list: [state.value.list![0]!, { id: "b", n: 2 }] }),
          1
        )
        yield* state.checkShape
        for (const value of [{ list: undefined, inner: null }, { inner: { x: 2 } }, { list: [], inner: null }]) {
          assert.deepStrictEqual(yield* state.write(value), value)
          yield* state.check
          yield* state.checkShape
        }
      })
    )
  })

  describe("updates", () => {
    const first = { a: 1, b: "b", list: items("w", "x", "y", "z"), record: { k: 1, l: 2 } }
    const update = (title: string, change: (value: typeof State.Type) => typeof State.Type, expected: Array<string>) =>
      test(
        title,
        Effect.gen(function*() {
          const state = makeTestState(State)
          yield* state.write(first)
          const next = change(state.value)
          assert.deepStrictEqual((yield* state.writeAndRecord(next)).sort(), expected.sort())
          assert.deepStrictEqual(state.value, next)
          yield* state.check
          yield* state.checkShape
        })
      )
    // Key suffixes below the state prefix. 0x15 0x01 is the tag of assigns, 0x15 0x02 is the tag of components, and
    // 0x14 0x15 0x01 0x15 0x01 is chunk 1 of 1 of a term.
    const entry = (...path: ReadonlyArray<string>) => path.map((name) => `\x15\x01\x02${name}\x00`).join("")
    const item = (id: string) => `${entry("list")}\x15\x02\x02${id}\x00`
    const term = "\x14\x15\x01\x15\x01"
    const show = (operation: string, key: string) => `${operation} ${JSON.stringify(key)}`

    update("an update without changes writes nothing", (value) => ({ ...value, list: [...value.list] }), [])
    update("changing an entry writes only that entry", (value) => ({ ...value, a: 2 }), [
      show("set", entry("a") + term)
    ])
    update("removing an entry clears only that entry", ({ a, list, record }) => ({ a, list, record }), [
      show("clear", entry("b") + term)
    ])
    update(
      "changing an item writes only that item",
      (value) => ({ ...value, list: value.list.with(1, { id: "x", n: 1 }) }),
      [
        show("set", item("x") + term)
      ]
    )
    update("removing an item clears only that item", (value) => ({ ...value, list: value.list.toSpliced(1, 1) }), [
      show("clearRange", item("x"))
    ])
    update("adding an item writes the item and its order key", (value) => ({
      ...value,
      list: [...value.list, { id: "new", n: 1 }]
    }), [show("set", item("new")), show("set", item("new") + term)])
    update("moving an item writes only its order key", ({ list: [w, ...others], ...value }) => ({
      ...value,
      list: [...others, w!]
    }), [show("set", item("w"))])
    update("reversing a list writes all order keys but one", (value) => ({ ...value, list: value.list.toReversed() }), [
      show("set", item("x")),
      show("set", item("y")),
      show("set", item("z"))
    ])
    update("changing a record writes only the changed entries", (value) => ({ ...value, record: { l: 2, m: 3 } }), [
      show("clear", entry("record", "k") + term),
      show("set", entry("record", "m") + term)
    ])
    update("emptying a short list clears only its items", (value) => ({ ...value, list: [] }), [
      show("clearRange", item("w")),
      show("clearRange", item("x")),
      show("clearRange", item("y")),
      show("clearRange", item("z"))
    ])

    test(
      "an update does not encode or compare identical objects",
      Effect.gen(function*() {
        const encoded: Array<string> = []
        const Watched = Schema.Struct({ id: Schema.String, text: Schema.String }).check(
          Schema.makeFilter((item) => {
            encoded.push(item.id)
            return undefined
          })
        )
        const state = makeTestState(Schema.Struct({ list: Schema.Array(Watched), count: Schema.Int }))
        yield* state.write({ list: ["a", "b", "c"].map((id) => ({ id, text: id })), count: 0 })
        encoded.length = 0
        yield* state.write({ ...state.value, count: 1 })
        assert.deepStrictEqual(encoded, [])
        yield* state.write({ ...state.value, list: state.value.list.toReversed() })
        assert.deepStrictEqual(encoded, [])
        yield* state.write({ ...state.value, list: state.value.list.with(1, { id: "b", text: "new" }) })
        assert.deepStrictEqual([...new Set(encoded)], ["b"])
      })
    )
    test(
      "an update preserves the identity of unchanged parts and of an unchanged state",
      Effect.gen(function*() {
        const state = makeTestState(State)
        yield* state.write(first)
        const before = state.value
        yield* state.write({ ...before, list: before.list.with(0, { id: "w", n: 9 }) })
        assert.strictEqual(state.value.record, before.record)
        assert.strictEqual(state.value.list[3], before.list[3])
        const previous = state.value
        yield* state.write({ ...previous })
        assert.strictEqual(state.value, previous)
      })
    )
    test(
      `changing one item takes as many writes in a list of 10 as in a list of ${MANY.toLocaleString("en")}`,
      Effect.gen(function*() {
        const change = Effect.fnUntraced(function*(count: number) {
          const state = makeTestState(Schema.Array(Item))
          const all = Array.from({ length: count }, (_, n) => ({ id: `item ${n}`, n }))
          yield* state.write([])
          for (let to = 10; to < count; to += 10_000) {
            yield* state.write([...state.value, ...all.slice(state.value.length, to)])
          }
          yield* state.write([...state.value, ...all.slice(state.value.length)])
          const middle = count >> 1
          const update = yield* state.writeAndRecord(state.value.with(middle, { id: `item ${middle}`, n: -1 }))
          const move = yield* state.writeAndRecord(
            state.value.with(middle, state.value[0]!).with(0, state.value[middle]!)
          )
          const insert = yield* state.writeAndRecord(state.value.toSpliced(middle, 0, { id: "new", n: 0 }))
          yield* state.check
          return [update.length, move.length, insert.length]
        })
        assert.deepStrictEqual(yield* change(10), [1, 2, 2])
        yield* transactOnState((prefix) => makeCodec(Schema.Null).write(prefix, undefined, null))
        assert.deepStrictEqual(yield* change(MANY), [1, 2, 2])
      })
    )
  })

  describe("invalid states", () => {
    const testRejection = (title: string, schema: any, value: unknown, field: string, problem: string) =>
      test(
        title,
        Effect.gen(function*() {
          const error: any = yield* failure(schema, value)
          assert.strictEqual(error._tag, "StateError")
          assert.strictEqual(error.operation, "encode")
          assert.strictEqual(error.field, field)
          assert.include(error.problem, problem)
          assert.deepStrictEqual(yield* rows, [])
          assert.deepStrictEqual((yield* takeMutations).filter((mutation: any) => mutation.op !== "clearRange"), [])
        })
      )
    const valid = { a: 1, list: [], record: {} }
    testRejection(
      "a write rejects two items with the same id",
      State,
      { ...valid, list: items("x", "y", "x") },
      "list",
      "duplicate item id \"x\""
    )
    testRejection(
      "a write rejects an item without an id",
      State,
      { ...valid, list: [{ n: 1 }] },
      "list.0.id",
      "Missing"
    )
    testRejection("a write rejects a list that is not an array", State, { ...valid, list: "list" }, "list", "array")
    testRejection("a write rejects a missing entry", State, { list: [], record: {} }, "a", "Missing")
    testRejection("a write rejects an entry of the wrong type", State, { ...valid, a: "1" }, "a", "number")
    testRejection(
      "a write rejects a key that the schema does not declare",
      State,
      { ...valid, c: 1 },
      "c",
      "does not declare this key"
    )
    testRejection(
      "a write rejects a symbol key",
      State,
      { ...valid, [Symbol.for("s")]: 1 },
      "Symbol(s)",
      "does not declare this key"
    )
    testRejection(
      "a write rejects an excess property of an item",
      State,
      { ...valid, list: [{ id: "x", n: 1, m: 1 }] },
      "list.x.m",
      "excess"
    )
    testRejection(
      "a write rejects a record key that exceeds the key size limit",
      State,
      { ...valid, record: { ["n".repeat(10_000)]: 1 } },
      `record.${"n".repeat(60)}…`,
      "StateCodec.term"
    )
    testRejection(
      "a write rejects a record key that exceeds the tuple size limit",
      State,
      { ...valid, record: { ["n".repeat(11_000_000)]: 1 } },
      `record.${"n".repeat(60)}…`,
      "key"
    )
    testRejection(
      "a write rejects an item that occurs twice in a list",
      State,
      { ...valid, list: [items("x")[0], items("y")[0], items("x")[0]] },
      "list",
      "duplicate item id \"x\""
    )
    testRejection("a write rejects a state that is not an object", State, null, "", "object")
    testRejection("a write rejects null in place of a record", State, { ...valid, record: null }, "record", "object")
    testRejection(
      "a write rejects a value that cannot be serialized",
      Schema.Struct({ any: Schema.Any }),
      { any: { at: new Map() } },
      "any.at",
      "[object Map]"
    )
    testRejection("a write rejects a list with too few items", Schema.NonEmptyArray(Item), [], "0", "Missing")
    testRejection(
      "a write rejects a list that fails a check on the whole list",
      Schema.Struct({ list: Schema.Array(Item).check(Schema.isMaxLength(1)) }),
      { list: items("x", "y") },
      "list",
      "at most 1"
    )
    test(
      "a write rejects a new item with the id of an unchanged item, and stores nothing",
      Effect.gen(function*() {
        const state = makeTestState(State)
        yield* state.write({ ...valid, list: items("w", "x", "y", "z") })
        const before = yield* rows
        for (const at of [0, 2, 4]) {
          const error = yield* Effect.flip(
            state.write({ ...state.value, a: 2, list: state.value.list.toSpliced(at, 0, { id: "x", n: 1 }) })
          )
          assert.include(error.message, "duplicate item id \"x\"")
          const same = state.value.list.toSpliced(at, 0, state.value.list[1]!)
          assert.include(
            (yield* Effect.flip(state.write({ ...state.value, list: same }))).message,
            "duplicate item id \"x\""
          )
        }
        // A transaction that catches the error commits no part of the rejected state either.
        yield* transactOnState((prefix) =>
          Effect.ignore(makeCodec(State).write(prefix, undefined, { ...valid, list: items("q", "q") }))
        )
        assert.deepStrictEqual(yield* rows, before)
      })
    )
    test(
      "a state that fails a check on the whole struct is rejected on write and on read",
      Effect.gen(function*() {
        const schema = Schema.Struct({ least: Schema.Int, most: Schema.Int }).check(
          Schema.makeFilter(({ least, most }) => least <= most ? undefined : "least is over most")
        )
        const state = makeTestState(schema)
        yield* state.write({ least: 1, most: 2 })
        const error = yield* Effect.flip(state.write({ ...state.value, least: 3 }))
        assert.include(error.message, "least is over most")
        // The store can contain a state that the current schema rejects.
        yield* makeTestState(Schema.Struct({ least: Schema.Int, most: Schema.Int })).write({ least: 3, most: 2 })
        const stored = yield* Effect.flip(state.read)
        assert.include(stored.message, "least is over most")
      })
    )
  })
})
