/**
 * Tests two application versions that share a state. Writes with the old schema preserve the fields that only the new
 * schema declares. If both versions make the same changes, the final state equals the state that the new version alone
 * would have written.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { StateCodec } from "effect-dgen"
import { byTier } from "../../support/tier.ts"
import { makeTestState, rows, testLayer } from "./support.ts"

const optional = Schema.optionalKey

const OldItem = Schema.Struct({ id: Schema.String, title: Schema.String })
const Old = Schema.Struct({
  n: Schema.Int,
  name: optional(Schema.String),
  items: Schema.Array(OldItem),
  parts: Schema.Array(OldItem),
  boxes: Schema.Record(Schema.String, Schema.Struct({ size: Schema.Int })),
  address: Schema.Struct({ street: Schema.String, at: Schema.Struct({ x: Schema.Int }) }),
  whole: StateCodec.term(Schema.Struct({ size: Schema.Int, at: Schema.Struct({ x: Schema.Int }) })),
  form: Schema.Union([
    Schema.TaggedStruct("Disc", { r: Schema.Int }),
    Schema.TaggedStruct("Square", { a: Schema.Int })
  ]),
  lines: Schema.Array(Schema.Struct({ text: Schema.String })),
  prices: Schema.ReadonlyMap(Schema.String, Schema.Struct({ cents: Schema.Int }))
})

/** The next application version adds fields at every level. As a result, one list has a different storage layout. */
const NewItem = { id: Schema.String, title: Schema.String, done: optional(Schema.Boolean) }
const New = Schema.Struct({
  n: Schema.Int,
  name: optional(Schema.String),
  log: optional(Schema.Array(Schema.String)),
  byUser: optional(Schema.Record(Schema.String, Schema.Struct({ id: Schema.String, visits: Schema.Int }))),
  items: Schema.Array(Schema.Struct(NewItem)),
  parts: Schema.Array(
    Schema.Struct({ ...NewItem, votes: optional(Schema.Record(Schema.String, Schema.Int)) })
  ),
  boxes: Schema.Record(Schema.String, Schema.Struct({ size: Schema.Int, colour: optional(Schema.String) })),
  address: Schema.Struct({
    street: Schema.String,
    town: optional(Schema.String),
    at: Schema.Struct({ x: Schema.Int, y: optional(Schema.Int) })
  }),
  whole: StateCodec.term(
    Schema.Struct({
      size: Schema.Int,
      unit: optional(Schema.String),
      at: Schema.Struct({ x: Schema.Int, y: optional(Schema.Int) })
    })
  ),
  form: Schema.Union([
    Schema.TaggedStruct("Disc", { r: Schema.Int, fill: optional(Schema.String) }),
    Schema.TaggedStruct("Square", { a: Schema.Int, fill: optional(Schema.String) })
  ]),
  lines: Schema.Array(Schema.Struct({ text: Schema.String, bold: optional(Schema.Boolean) })),
  prices: Schema.ReadonlyMap(Schema.String, Schema.Struct({ cents: Schema.Int, currency: optional(Schema.String) }))
})
type State = typeof New.Type

const full: State = {
  n: 0,
  name: "ada",
  log: ["a", "b"],
  byUser: { ada: { id: "1", visits: 1 } },
  items: [{ id: "x", title: "X", done: true }, { id: "y", title: "Y", done: false }],
  parts: [{ id: "x", title: "X", votes: { ada: 1 } }, { id: "y", title: "Y", done: true, votes: {} }],
  boxes: { a: { size: 1, colour: "red" }, b: { size: 2, colour: "blue" } },
  address: { street: "Main", town: "Ulm", at: { x: 1, y: 2 } },
  whole: { size: 1, unit: "m", at: { x: 1, y: 2 } },
  form: { _tag: "Disc", r: 1, fill: "red" },
  lines: [{ text: "one", bold: true }, { text: "two" }, { text: "three", bold: false }],
  prices: new Map([["a", { cents: 1, currency: "EUR" }], ["b", { cents: 2 }]])
}

const replaceItem = <A>(list: ReadonlyArray<A>, at: number, by: (item: A) => A): ReadonlyArray<A> =>
  list.length === 0 ? list : list.with(at % list.length, by(list[at % list.length]!))

const changeTitles = <I extends { readonly title: string }>(
  list: ReadonlyArray<I>,
  variant: number
): ReadonlyArray<I> =>
  variant % 2 === 0
    ? replaceItem(list, variant >> 2, (item) => ({ ...item, title: `${item.title}${variant}` }))
    : list.length > 1
    ? list.toSpliced(variant % list.length, 1).toReversed()
    : [...list, { id: `new${list.length}`, title: "new" } as unknown as I]

const omit = <O extends object, K extends keyof O>(object: O, key: K): Omit<O, K> => {
  const { [key]: _, ...others } = object
  return others
}

const changeLines = (lines: State["lines"], variant: number): State["lines"] => {
  const text = `line ${variant}`
  if (lines.some((line) => line.text === text)) return lines
  if (variant % 3 === 0) return replaceItem(lines, variant, (line) => ({ ...line, text }))
  return lines.toSpliced(variant % 5, variant % 3 - 1, ...(variant % 3 === 1 ? [{ text }] : []))
}

/** Changes that both versions make identically. Each modifies only fields of the old schema and keeps the rest. */
const changes: ReadonlyArray<(state: State, variant: number) => State> = [
  (state) => ({ ...state, n: state.n + 1 }),
  (state) => state.name === undefined ? { ...state, name: "eva" } : omit(state, "name"),
  (state, variant) => ({ ...state, items: changeTitles(state.items, variant) }),
  (state, variant) => ({ ...state, parts: changeTitles(state.parts, variant) }),
  (state, variant) => {
    const name = variant % 2 === 0 ? "a" : "c"
    return {
      ...state,
      boxes: variant % 3 === 0
        ? omit(state.boxes, "a")
        : { ...state.boxes, [name]: { ...state.boxes[name], size: variant } }
    }
  },
  (state, variant) => ({ ...state, address: { ...state.address, at: { ...state.address.at, x: variant } } }),
  (state, variant) => ({ ...state, whole: { ...state.whole, at: { ...state.whole.at, x: variant } } }),
  (state, variant) => ({
    ...state,
    form: state.form._tag === "Disc" ? { ...state.form, r: variant } : { ...state.form, a: variant }
  }),
  (state, variant) => ({
    ...state,
    form: state.form._tag === "Disc" ? { _tag: "Square", a: variant } : { _tag: "Disc", r: variant }
  }),
  (state, variant) => ({ ...state, lines: changeLines(state.lines, variant) }),
  (state, variant) => {
    const name = variant % 2 === 0 ? "a" : "c"
    return { ...state, prices: new Map(state.prices).set(name, { ...state.prices.get(name), cents: variant }) }
  }
]

const run = (state: State, step: { readonly at: number; readonly variant: number }): State =>
  changes[step.at % changes.length]!(state, step.variant)

describe("old and new schemas on one state", () => {
  const cases: Record<string, readonly [Schema.Codec<any, any>, Schema.Codec<any, any>, any, (state: any) => any]> = {
    "top-level entries": [
      Schema.Struct({ n: Schema.Int }),
      Schema.Struct({
        n: Schema.Int,
        log: Schema.Array(Schema.String),
        byUser: Schema.Record(Schema.String, Schema.Int)
      }),
      { n: 0, log: ["a"], byUser: { ada: 1 } },
      (state) => ({ ...state, n: 1 })
    ],
    "a class": [
      Schema.Struct({ at: Schema.Class<any>("At")({ x: Schema.Int }) }),
      Schema.Struct({ at: Schema.Struct({ x: Schema.Int, y: Schema.Int }) }),
      { at: { x: 1, y: 2 } },
      ({ at }) => ({ at: Object.assign(Object.create(Object.getPrototypeOf(at)), at, { x: 7 }) })
    ],
    "a nested term that it splits into entries": [
      Schema.Struct({ at: Schema.Struct({ x: Schema.Int, in: Schema.Struct({ a: Schema.Int }) }) }),
      Schema.Struct({
        at: StateCodec.term(
          Schema.Struct({ x: Schema.Int, y: Schema.Int, in: Schema.Struct({ a: Schema.Int, b: Schema.Int }) })
        )
      }),
      { at: { x: 1, y: 2, in: { a: 1, b: 2 } } },
      ({ at }) => ({ at: { ...at, x: 7, in: { ...at.in, a: 7 } } })
    ],
    "nested entries that it stores as a term": [
      Schema.Struct({ at: StateCodec.term(Schema.Struct({ x: Schema.Int, in: Schema.Struct({ a: Schema.Int }) })) }),
      Schema.Struct({
        at: Schema.Struct({ x: Schema.Int, y: Schema.Int, in: Schema.Struct({ a: Schema.Int, b: Schema.Int }) })
      }),
      { at: { x: 1, y: 2, in: { a: 1, b: 2 } } },
      ({ at }) => ({ at: { ...at, x: 7, in: { ...at.in, a: 7 } } })
    ],
    "the items of a term that it splits into components": [
      Schema.Struct({ list: Schema.Array(OldItem) }),
      Schema.Struct({ list: StateCodec.term(Schema.Array(Schema.Struct({ ...NewItem, more: Schema.Int }))) }),
      { list: [{ id: "a", title: "A", more: 1 }, { id: "b", title: "B", more: 2, done: true }] },
      ({ list }) => ({ list: [{ ...list[1], title: "C" }, list[0]] })
    ],
    "a recursive schema": [
      Schema.Struct({ tree: tree({}) }),
      Schema.Struct({ tree: tree({ more: Schema.Int }) }),
      { tree: { name: "a", more: 1, below: [{ name: "b", more: 2, below: [{ name: "c", more: 3, below: [] }] }] } },
      ({ tree }) => ({ tree: { ...tree, name: "A", below: [{ ...tree.below[0], name: "B" }] } })
    ],
    "a state that is a single term": [
      StateCodec.term(Schema.Struct({ n: Schema.Int })),
      StateCodec.term(Schema.Struct({ n: Schema.Int, more: Schema.Int })),
      { n: 1, more: 2 },
      (state) => ({ ...state, n: 7 })
    ]
  }

  for (const [title, [Before, After, stored, change]] of Object.entries(cases)) {
    it.effect(`an old schema preserves unknown fields in ${title}`, () =>
      Effect.gen(function*() {
        const next = makeTestState(After)
        yield* next.write(stored)
        const old = makeTestState(Before)
        const value = yield* old.load
        yield* old.write(change(value))
        yield* old.checkShape
        // Unknown fields also survive a second write, which starts from the cache.
        yield* old.write(change(change(old.value)))
        yield* old.checkShape
        const expected = change(change(change(stored)))
        assert.deepStrictEqual(JSON.parse(JSON.stringify(yield* next.load)), JSON.parse(JSON.stringify(expected)))
      }).pipe(Effect.provide(testLayer)))
  }

  it.effect("removing a field, item or record entry with an old schema also removes its unknown fields", () =>
    Effect.gen(function*() {
      const next = makeTestState(New)
      yield* next.write(full)
      const old = makeTestState(Old)
      const state = yield* old.load
      yield* old.write({ ...omit(state, "name"), items: [state.items[1]!], boxes: { b: state.boxes.b! }, lines: [] })
      assert.deepStrictEqual(yield* next.load, {
        ...omit(full, "name"),
        items: [full.items[1]!],
        boxes: { b: full.boxes.b! },
        lines: []
      })
      assert.deepStrictEqual((yield* rows).filter(({ key }) => key.includes("a") || key.includes("name")), [])
    }).pipe(Effect.provide(testLayer)))

  it.effect("unknown fields are not carried over from one union member to another", () =>
    Effect.gen(function*() {
      const V1 = Schema.Struct({ lines: Schema.Array(Schema.String) })
      const V2 = Schema.Struct({ items: Schema.Array(Schema.String) })
      const old = makeTestState(Schema.Struct({ cart: StateCodec.term(V1) }))
      yield* old.write({ cart: { lines: ["a"] } })
      const both = makeTestState(Schema.Struct({ cart: Schema.Union([V1, V2]) }))
      yield* both.load
      yield* both.write({ cart: { items: ["b"] } })
      assert.deepStrictEqual(yield* both.load, { cart: { items: ["b"] } })
    }).pipe(Effect.provide(testLayer)))

  it.effect("an old schema does not rewrite unchanged parts that have unknown fields", () =>
    Effect.gen(function*() {
      const next = makeTestState(New)
      yield* next.write(full)
      const old = makeTestState(Old)
      const state = yield* old.load
      assert.strictEqual((yield* old.writeAndRecord({ ...state, n: 1 })).length, 1)
      assert.strictEqual((yield* old.writeAndRecord({ ...old.value })).length, 0)
    }).pipe(Effect.provide(testLayer)))

  const number = Schema.Int.check(Schema.isBetween({ minimum: 0, maximum: 1_000 }))
  const steps = Schema.Array(Schema.Struct({ old: Schema.Boolean, at: number, variant: number }))

  it.effect.prop(
    "interleaved writes by old and new schemas produce the same state as the new schema alone",
    { steps },
    ({ steps }) =>
      Effect.gen(function*() {
        const [old, next] = [makeTestState(Old), makeTestState(New)]
        yield* next.write(full)
        let expected: State = full
        for (const step of steps) {
          const side = step.old ? old : next
          const state = (yield* side.load) as State
          yield* (side as typeof next).write(run(state, step))
          yield* side.checkShape
          expected = run(expected, step)
        }
        assert.deepStrictEqual(yield* next.load, expected)
      }).pipe(Effect.provide(testLayer)),
    { arbitrary: { runs: byTier({ quick: 25, full: 200 }) } }
  )
})

interface Tree {
  readonly name: string
  readonly below: ReadonlyArray<Tree>
}

function tree(more: Schema.Struct.Fields): Schema.Codec<any, any> {
  const Self: Schema.Codec<Tree, any> = Schema.Struct({
    name: Schema.String,
    ...more,
    below: Schema.Array(Schema.suspend((): Schema.Codec<Tree, any> => Self))
  }) as any
  return Self
}
