/** Tests `HashMap` states that are stored entry by entry. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Hash, HashMap, Option, Random, Schema } from "effect"
import { DgenServer, StateCodec, Tuple } from "effect-dgen"
import { StrictMode } from "effect-dgen/testing"
import { encodeMsgpack } from "../../../src/internal/base/encoding/msgpack.ts"
import { diffEntries } from "../../../src/internal/server/state/hashMapDiff.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { seed } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"
import { makeCodec, makeTestState, rows, testLayer, transactOnState } from "./support.ts"

const Value = Schema.Struct({ n: Schema.Int })
const TermMap = Schema.HashMap(Schema.String, Value)
const ComponentMap = StateCodec.components(TermMap)
type ComponentMap = typeof ComponentMap.Type

const makeMap = (numbers: Record<string, number>): ComponentMap =>
  HashMap.fromIterable(Object.entries(numbers).map(([key, n]) => [key, { n }]))
const makeMapOfSize = (length: number): ComponentMap =>
  HashMap.fromIterable(Array.from({ length }, (_, n) => [`${n}`, { n }]))

const letters = Array.from({ length: 256 }, (_, code) => String.fromCharCode(code))
const colliding = letters.flatMap((a) => letters.map((b) => a + b)).filter((key) => Hash.hash(key) === Hash.hash("aa"))
const unusualKeys = [...colliding, "", "__proto__", "\0", "\u{10000}"]

const randomBelow = (limit: number) => Effect.map(Random.next, (part) => Math.floor(part * limit))

/** Applies the same random changes to a map and to its model. */
const applyRandomChanges = Effect.fnUntraced(
  function*(map: ComponentMap, model: Map<string, { n: number }>, removals: number) {
    const mode = yield* randomBelow(4)
    let next = mode === 0 ? HashMap.beginMutation(map) : map
    for (let left = yield* randomBelow(30); left > 0; left--) {
      const n = yield* randomBelow(150)
      const key = n % 3 === 0 ? unusualKeys[yield* randomBelow(unusualKeys.length)]! : `key ${n}`
      const value = (yield* Random.next) < removals ? undefined : { n: n + left }
      next = HashMap.modifyAt(next, key, () => Option.fromUndefinedOr(value))
      if (value === undefined) model.delete(key)
      else model.set(key, value)
    }
    return mode === 0 ? HashMap.endMutation(next) : mode === 1 ? HashMap.fromIterable([...next].reverse()) : next
  }
)

describe("a HashMap as components", () => {
  it.effect(`a HashMap matches its model and keeps its order across codecs and aborted writes (seed ${seed})`, () =>
    Effect.gen(function*() {
      assert.isAbove(colliding.length, 2)
      const [componentCodec, termCodec] = [makeCodec(ComponentMap), makeCodec(TermMap)]
      const model = new Map<string, { n: number }>()
      let stored = yield* transactOnState((at) => componentCodec.write(at, undefined, HashMap.empty()))
      for (let step = 0; step < byTier({ quick: 80, full: 400 }); step++) {
        const aborted = yield* applyRandomChanges(stored.value, new Map(), 0.5)
        yield* Effect.flip(
          transactOnState((at) => Effect.andThen(componentCodec.write(at, stored, aborted), Effect.fail("no")))
        )
        const mode = yield* randomBelow(10)
        const codec = mode === 0 ? termCodec : componentCodec
        if (mode < 2) stored = (yield* transactOnState(codec.read))!
        const next = yield* applyRandomChanges(stored.value, model, step % 100 < 50 ? 0.2 : 0.98)
        stored = yield* transactOnState((at) => codec.write(at, stored, next))
        assert.deepStrictEqual(Object.fromEntries(stored.value), Object.fromEntries(model))
        for (const { read } of [componentCodec, termCodec]) {
          assert.deepStrictEqual([...(yield* transactOnState(read))!.value], [...stored.value])
        }
        if (codec === termCodec) stored = (yield* transactOnState(componentCodec.read))!
      }
    }).pipe(Random.withSeed(seed), Effect.provide(testLayer)))

  it.effect.each([10, 10_000])(
    "an update of a HashMap with %i entries encodes and writes only the changed entries",
    (size) =>
      Effect.gen(function*() {
        let visits = 0
        const n = Schema.Int.check(Schema.makeFilter(() => ++visits > 0))
        const state = makeTestState(StateCodec.components(Schema.HashMap(Schema.String, Schema.Struct({ n }))))
        yield* state.write(makeMapOfSize(size))
        yield* state.load
        visits = 0
        assert.lengthOf(yield* state.writeAndRecord(HashMap.set(state.value, "3", { n: -1 })), 1)
        assert.lengthOf(yield* state.writeAndRecord(HashMap.set(state.value, "new", { n: -1 })), 2)
        assert.lengthOf(yield* state.writeAndRecord(HashMap.remove(state.value, "4")), 1)
        assert.lengthOf(yield* state.writeAndRecord(HashMap.fromIterable(state.value)), 0)
        // A few entries are cleared one by one, and many as one range (rule G5).
        assert.lengthOf(yield* state.writeAndRecord(HashMap.empty()), size === 10 ? 10 : 2)
        // Two entries are each encoded and decoded once.
        assert.strictEqual(visits, 4)
      }).pipe(Effect.provide(testLayer))
  )

  it("diffEntries visits few entries to find a change", () => {
    const old = makeMapOfSize(10_000)
    let visits = 0
    const watch = (node: any): void => {
      const { children, value } = node
      if (children === undefined) Object.defineProperty(node, "value", { get: () => ++visits && value })
      else children.filter(Boolean).forEach(watch)
    }
    watch(Reflect.get(old, "_root"))
    const next = HashMap.remove(HashMap.set(old, "new", { n: 0 }), "77")
    assert.deepStrictEqual(diffEntries(old, next), { removed: ["77"], set: [["new", { n: 0 }]] })
    assert.isTrue(visits > 0 && visits < 10, `${visits}`)
  })

  it.each([undefined, { _tag: "Other" }, { _tag: "LeafNode" }, { _tag: "ArrayNode", children: [] }])(
    "diffEntries compares all entries when the root node is the unrecognised %j",
    (root) => {
      const old = makeMapOfSize(50)
      const next = HashMap.remove(HashMap.set(old, "1", { n: 0 }), "2")
      const unrecognized = Object.assign(Object.create(next), {
        _root: root,
        [Symbol.iterator]: () => HashMap.entries(next)
      })
      assert.deepStrictEqual(diffEntries(old, unrecognized), { removed: ["2"], set: [["1", { n: 0 }]] })
    }
  )

  it.effect("a HashMap preserves value fields of a newer application version in either layout", () =>
    Effect.gen(function*() {
      const Newer = Schema.HashMap(Schema.String, Schema.Struct({ n: Schema.Int, more: Schema.String }))
      for (const newer of [makeTestState(Newer), makeTestState(StateCodec.components(Newer))]) {
        for (const older of [makeTestState(TermMap), makeTestState(ComponentMap)]) {
          yield* newer.write(HashMap.map(makeMap({ a: 1, b: 2, c: 3 }), ({ n }, more) => ({ n, more })))
          yield* older.write(HashMap.remove(yield* older.load, "c"))
          yield* older.write(HashMap.set(older.value, "a", { n: 9 }))
          assert.deepStrictEqual(Object.fromEntries(yield* newer.load), {
            a: { n: 9, more: "a" },
            b: { n: 2, more: "b" }
          })
        }
      }
    }).pipe(Effect.provide(testLayer)))

  it.effect("a write rejects a HashMap that fails a check or has an invalid key or value", () =>
    Effect.gen(function*() {
      const few = Schema.makeFilter((map: ComponentMap) => HashMap.size(map) < 3)
      const state = makeTestState(StateCodec.components(Schema.HashMap(Schema.NonEmptyString, Value).check(few)))
      yield* state.write(makeMap({ a: 1 }))
      const keys = ["", "k".repeat(20_000), 1].map((key) => HashMap.make([key, { n: 1 }]))
      for (const bad of [makeMapOfSize(3), makeMap({ a: 0.5 }), ...keys, [], null]) {
        assert.instanceOf(yield* Effect.flip(state.write(bad as ComponentMap)), StateCodec.StateError)
      }
      yield* state.checkShape
      assert.throws(() => makeCodec(StateCodec.components(Schema.HashMap(Schema.Int, Value))), /string keys/)
    }).pipe(Effect.provide(testLayer)))

  it.effect("a HashMap is still split when it is optional or has a default", () =>
    Effect.gen(function*() {
      const state = makeTestState(Schema.Struct({
        a: Schema.optional(ComponentMap),
        b: ComponentMap.pipe(Schema.withDecodingDefaultKey(Effect.succeed(HashMap.empty())))
      }))
      yield* makeTestState(Schema.Struct({})).write({})
      yield* state.load
      yield* state.write({ a: makeMapOfSize(2), b: makeMapOfSize(2) })
      assert.lengthOf(yield* rows, 11)
      yield* state.checkShape
    }).pipe(Effect.provide(testLayer)))

  it.effect("corrupt rows of a HashMap cause a StateError", () =>
    Effect.gen(function*() {
      const put = (key: Tuple.Tuple, value: Uint8Array) =>
        transactOnState((at) => Effect.map(CurrentAttempt, (tx) => tx.set(Tuple.pack(key, at), value)))
      const state = makeTestState(ComponentMap)
      for (const data of [["c", { n: 1 }], ["b", { n: 1 }], ["a"], { id: "a", n: 1 }, null]) {
        yield* makeTestState(ComponentMap).write(makeMap({ a: 1, b: 2 }))
        yield* put([2, "a", 0, 1, 1], encodeMsgpack(data, []))
        assert.instanceOf(yield* Effect.flip(state.read), StateCodec.StateError)
      }
      yield* state.write(makeMap({ a: 1 }))
      yield* put([2, "a"], Buffer.from("z".repeat(64)))
      const next = HashMap.set(yield* state.load, "b", { n: 1 })
      assert.instanceOf(yield* Effect.flip(state.write(next)), StateCodec.StateError)
    }).pipe(Effect.provide(testLayer)))

  it.effect("changes to different entries of a HashMap are merged", () =>
    Effect.gen(function*() {
      const merge = (mine: ComponentMap) =>
        makeCodec(ComponentMap).merge(makeMap({ a: 1, b: 1 }), mine, makeMap({ a: 2, b: 1, c: 1 }))
      assert.deepStrictEqual(
        [...Option.getOrThrow(yield* merge(makeMap({ a: 1, d: 1 })))],
        [...makeMap({ a: 2, c: 1, d: 1 })]
      )
      assert.isTrue(Option.isNone(yield* merge(makeMap({ b: 1 }))))
    }))

  it.effect("a HashMap can be the state of a server in strict mode", () =>
    Effect.gen(function*() {
      class Stock extends DgenServer.Service<Stock>()("Stock", {
        state: ComponentMap,
        messages: { Put: DgenServer.call({ payload: Schema.String, success: Schema.Int }) }
      }) {}
      const behaviour = Stock.behaviour({
        init: Effect.succeed(makeMapOfSize(1)),
        handlers: {
          Put: (key, map) => DgenServer.reply(HashMap.size(map), HashMap.mutate(map, HashMap.set(key, { n: 1 })))
        }
      })
      const server = yield* Stock.start(behaviour, { tuid: ["stock"] })
      assert.deepStrictEqual(yield* Effect.forEach(["a", "a", "b"], (key) => server.call("Put", key)), [1, 2, 2])
    }).pipe(Effect.scoped, Effect.provide([testLayer, StrictMode.layer])))
})
