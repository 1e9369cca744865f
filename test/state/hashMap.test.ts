/** Maps that are kept an entry apart. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Hash, HashMap, Option, Random, Schema } from "effect"
import { DgenServer, StateCodec, Tuple } from "effect-dgen"
import { StrictMode } from "effect-dgen/testing"
import { encodeMsgpack } from "../../src/internal/encoding/msgpack.ts"
import { diffEntries } from "../../src/internal/state/hashMapDiff.ts"
import { CurrentAttempt } from "../../src/internal/transaction/service.ts"
import { cell, rows, testLayer, within } from "./support.ts"

const seed = Number(process.env.SEED ?? Date.now() % 1_000_000)

const Value = Schema.Struct({ n: Schema.Int })
const Whole = Schema.HashMap(Schema.String, Value)
const Apart = StateCodec.components(Whole)
type Apart = typeof Apart.Type

const mapOf = (numbers: Record<string, number>): Apart =>
  HashMap.fromIterable(Object.entries(numbers).map(([key, n]) => [key, { n }]))
const sized = (length: number): Apart => HashMap.fromIterable(Array.from({ length }, (_, n) => [`${n}`, { n }]))

const letters = Array.from({ length: 256 }, (_, code) => String.fromCharCode(code))
const colliding = letters.flatMap((a) => letters.map((b) => a + b)).filter((key) => Hash.hash(key) === Hash.hash("aa"))
const odd = [...colliding, "", "__proto__", "\0", "\u{10000}"]

const below = (limit: number) => Effect.map(Random.next, (part) => Math.floor(part * limit))

/** Some changes of a map, and the same of its model. */
const changed = Effect.fnUntraced(function*(map: Apart, model: Map<string, { n: number }>, removals: number) {
  const way = yield* below(4)
  let next = way === 0 ? HashMap.beginMutation(map) : map
  for (let left = yield* below(30); left > 0; left--) {
    const n = yield* below(150)
    const key = n % 3 === 0 ? odd[yield* below(odd.length)]! : `key ${n}`
    const value = (yield* Random.next) < removals ? undefined : { n: n + left }
    next = HashMap.modifyAt(next, key, () => Option.fromUndefinedOr(value))
    if (value === undefined) model.delete(key)
    else model.set(key, value)
  }
  return way === 0 ? HashMap.endMutation(next) : way === 1 ? HashMap.fromIterable([...next].reverse()) : next
})

describe("a HashMap as components", () => {
  it.effect(`is its model, cached and read in one order, whoever writes and whatever fails (seed ${seed})`, () =>
    Effect.gen(function*() {
      assert.isAbove(colliding.length, 2)
      const [apart, whole] = [StateCodec.make(Apart), StateCodec.make(Whole)]
      const model = new Map<string, { n: number }>()
      let stored = yield* within((at) => apart.write(at, undefined, HashMap.empty()))
      for (let step = 0; step < 400; step++) {
        const lost = yield* changed(stored.value, new Map(), 0.5)
        yield* Effect.flip(within((at) => Effect.andThen(apart.write(at, stored, lost), Effect.fail("no"))))
        const way = yield* below(10)
        const codec = way === 0 ? whole : apart
        if (way < 2) stored = (yield* within(codec.read))!
        const next = yield* changed(stored.value, model, step % 100 < 50 ? 0.2 : 0.98)
        stored = yield* within((at) => codec.write(at, stored, next))
        assert.deepStrictEqual(Object.fromEntries(stored.value), Object.fromEntries(model))
        for (const { read } of [apart, whole]) {
          assert.deepStrictEqual([...(yield* within(read))!.value], [...stored.value])
        }
        if (codec === whole) stored = (yield* within(apart.read))!
      }
    }).pipe(Random.withSeed(seed), Effect.provide(testLayer)))

  it.effect.each([10, 10_000])("encodes and writes what changed, among %i", (size) =>
    Effect.gen(function*() {
      let looks = 0
      const n = Schema.Int.check(Schema.makeFilter(() => ++looks > 0))
      const state = cell(StateCodec.components(Schema.HashMap(Schema.String, Schema.Struct({ n }))))
      yield* state.write(sized(size))
      yield* state.load
      looks = 0
      assert.lengthOf(yield* state.cost(HashMap.set(state.value, "3", { n: -1 })), 1)
      assert.lengthOf(yield* state.cost(HashMap.set(state.value, "new", { n: -1 })), 2)
      assert.lengthOf(yield* state.cost(HashMap.remove(state.value, "4")), 1)
      assert.lengthOf(yield* state.cost(HashMap.fromIterable(state.value)), 0)
      assert.lengthOf(yield* state.cost(HashMap.empty()), 2)
      // two entries, encoded and decoded
      assert.strictEqual(looks, 4)
    }).pipe(Effect.provide(testLayer)))

  it("looks at few entries to find a change", () => {
    const old = sized(10_000)
    let looks = 0
    const watch = (node: any): void => {
      const { children, value } = node
      if (children === undefined) Object.defineProperty(node, "value", { get: () => ++looks && value })
      else children.filter(Boolean).forEach(watch)
    }
    watch(Reflect.get(old, "_root"))
    const next = HashMap.remove(HashMap.set(old, "new", { n: 0 }), "77")
    assert.deepStrictEqual(diffEntries(old, next), { removed: ["77"], set: [["new", { n: 0 }]] })
    assert.isTrue(looks > 0 && looks < 10, `${looks}`)
  })

  it.each([undefined, { _tag: "Other" }, { _tag: "LeafNode" }, { _tag: "ArrayNode", children: [] }])(
    "compares all entries where the root is %j",
    (root) => {
      const old = sized(50)
      const next = HashMap.remove(HashMap.set(old, "1", { n: 0 }), "2")
      const strange = Object.assign(Object.create(next), {
        _root: root,
        [Symbol.iterator]: () => HashMap.entries(next)
      })
      assert.deepStrictEqual(diffEntries(old, strange), { removed: ["2"], set: [["1", { n: 0 }]] })
    }
  )

  it.effect("keeps what a newer version of the application has in its values, however each of them stores it", () =>
    Effect.gen(function*() {
      const Newer = Schema.HashMap(Schema.String, Schema.Struct({ n: Schema.Int, more: Schema.String }))
      for (const newer of [cell(Newer), cell(StateCodec.components(Newer))]) {
        for (const older of [cell(Whole), cell(Apart)]) {
          yield* newer.write(HashMap.map(mapOf({ a: 1, b: 2, c: 3 }), ({ n }, more) => ({ n, more })))
          yield* older.write(HashMap.remove(yield* older.load, "c"))
          yield* older.write(HashMap.set(older.value, "a", { n: 9 }))
          assert.deepStrictEqual(Object.fromEntries(yield* newer.load), {
            a: { n: 9, more: "a" },
            b: { n: 2, more: "b" }
          })
        }
      }
    }).pipe(Effect.provide(testLayer)))

  it.effect("refuses what does not fit: the whole, a key, a value", () =>
    Effect.gen(function*() {
      const few = Schema.makeFilter((map: Apart) => HashMap.size(map) < 3)
      const state = cell(StateCodec.components(Schema.HashMap(Schema.NonEmptyString, Value).check(few)))
      yield* state.write(mapOf({ a: 1 }))
      const keys = ["", "\ud800", "k".repeat(20_000), 1].map((key) => HashMap.make([key, { n: 1 }]))
      for (const bad of [sized(3), mapOf({ a: 0.5 }), ...keys, [], null]) {
        assert.instanceOf(yield* Effect.flip(state.write(bad as Apart)), StateCodec.StateError)
      }
      yield* state.checkForms
      assert.throws(() => StateCodec.make(StateCodec.components(Schema.HashMap(Schema.Int, Value))), /string keys/)
    }).pipe(Effect.provide(testLayer)))

  it.effect("is split where it is optional, or has a default", () =>
    Effect.gen(function*() {
      const state = cell(Schema.Struct({
        a: Schema.optional(Apart),
        b: Apart.pipe(Schema.withDecodingDefaultKey(Effect.succeed(HashMap.empty())))
      }))
      yield* cell(Schema.Struct({})).write({})
      yield* state.load
      yield* state.write({ a: sized(2), b: sized(2) })
      assert.lengthOf(yield* rows, 11)
      yield* state.checkForms
    }).pipe(Effect.provide(testLayer)))

  it.effect("refuses rows that no map has", () =>
    Effect.gen(function*() {
      const put = (key: Tuple.Tuple, value: Uint8Array) =>
        within((at) => Effect.map(CurrentAttempt, (tx) => tx.set(Tuple.pack(key, at), value)))
      const state = cell(Apart)
      for (const data of [["c", { n: 1 }], ["b", { n: 1 }], ["a"], { id: "a", n: 1 }, null]) {
        yield* cell(Apart).write(mapOf({ a: 1, b: 2 }))
        yield* put([2, "a", 0, 0], encodeMsgpack(data, []))
        assert.instanceOf(yield* Effect.flip(state.read), StateCodec.StateError)
      }
      yield* state.write(mapOf({ a: 1 }))
      yield* put([2, "a"], Buffer.from("z".repeat(64)))
      const next = HashMap.set(yield* state.load, "b", { n: 1 })
      assert.instanceOf(yield* Effect.flip(state.write(next)), StateCodec.StateError)
    }).pipe(Effect.provide(testLayer)))

  it.effect("merges changes of different entries", () =>
    Effect.gen(function*() {
      const merge = (mine: Apart) =>
        StateCodec.make(Apart).merge(mapOf({ a: 1, b: 1 }), mine, mapOf({ a: 2, b: 1, c: 1 }))
      assert.deepStrictEqual([...Option.getOrThrow(yield* merge(mapOf({ a: 1, d: 1 })))], [
        ...mapOf({ a: 2, c: 1, d: 1 })
      ])
      assert.isTrue(Option.isNone(yield* merge(mapOf({ b: 1 }))))
    }))

  it.effect("is a server's state in strict mode", () =>
    Effect.gen(function*() {
      class Stock extends DgenServer.Service<Stock>()("Stock", {
        state: Apart,
        messages: { Put: DgenServer.call({ payload: Schema.String, success: Schema.Int }) }
      }) {}
      const behaviour = Stock.behaviour({
        init: Effect.succeed(sized(1)),
        handlers: {
          Put: (key, map) => DgenServer.reply(HashMap.size(map), HashMap.mutate(map, HashMap.set(key, { n: 1 })))
        }
      })
      const server = yield* Stock.start(behaviour, { tuid: ["stock"] })
      assert.deepStrictEqual(yield* Effect.forEach(["a", "a", "b"], (key) => server.call("Put", key)), [1, 2, 2])
    }).pipe(Effect.scoped, Effect.provide([testLayer, StrictMode.layer])))
})
