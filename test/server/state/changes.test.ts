/** Tests that states read back correctly after random changes and after schema changes. */
import { assert, describe, it } from "@effect/vitest"
import { Arbitrary, Effect, Schema } from "effect"
import { DgenServer, StateCodec, Tuple } from "effect-dgen"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { countWork } from "../../support/countWork.ts"
import { byTier, NIGHTLY } from "../../support/tier.ts"
import { makeTestState, rows, testLayer, transactOnState } from "./support.ts"

const Sub = Schema.Struct({ id: Schema.String, n: Schema.Int })
const Item = Schema.Struct({ id: Schema.String, text: Schema.String })
const Box = Schema.Struct({ id: Schema.String, subs: Schema.Array(Sub) })
const State = Schema.Struct({
  count: Schema.Int,
  name: Schema.optionalKey(Schema.String),
  list: Schema.Array(Item),
  boxes: Schema.Array(Box),
  record: Schema.Record(Schema.String, Schema.Struct({ n: Schema.Int })),
  lists: Schema.Record(Schema.String, Schema.Array(Sub)),
  whole: StateCodec.term(Schema.Struct({ n: Schema.Int }))
})
type State = typeof State.Type

const names = ["a", "b", "", "10", "9", "__proto__", "\uffff", "\u{10000}", "c", "d", "e", "f"]
const pickName = (n: number) => names[n % names.length]!

/** Applies one change to a list: insert or replace, remove, move, shuffle, reverse, or truncate. */
const changeList = <I extends { readonly id: string }>(
  list: ReadonlyArray<I>,
  make: (id: string, n: number) => I,
  operation: number,
  at: number,
  n: number
): ReadonlyArray<I> => {
  const index = list.length === 0 ? 0 : at % list.length
  switch (operation % 8) {
    case 0:
    case 1:
    case 2: {
      const id = pickName(n)
      const found = list.findIndex((item) => item.id === id)
      return found === -1 ? list.toSpliced(at % (list.length + 1), 0, make(id, n)) : list.with(found, make(id, n))
    }
    case 3:
      return list.toSpliced(index, 1)
    case 4:
      return list.length === 0 ? list : list.toSpliced(index, 1).toSpliced(n % list.length, 0, list[index]!)
    case 5:
      return list.toSorted((a, b) => (a.id + n > b.id + at ? 1 : -1))
    case 6:
      return list.toReversed()
    default:
      return n % 3 === 0 ? [] : list.slice(index)
  }
}

const put = <V>(record: { readonly [k: string]: V }, name: string, value: V): { readonly [k: string]: V } =>
  Object.fromEntries([...Object.entries(record).filter(([k]) => k !== name), [name, value]])
const drop = <V>(record: { readonly [k: string]: V }, name: string): { readonly [k: string]: V } =>
  Object.fromEntries(Object.entries(record).filter(([k]) => k !== name))

const makeItem = (id: string, n: number) => ({ id, text: `text ${n}` })
const makeSub = (id: string, n: number) => ({ id, n })

const change = (state: State, [kind, operation, at, n]: readonly [number, number, number, number]): State => {
  switch (kind % 8) {
    case 0:
      return { ...state, count: n }
    case 1: {
      const { name: _, ...others } = state
      return n % 2 === 0 ? others : { ...others, name: pickName(at) }
    }
    case 2:
      return { ...state, list: changeList(state.list, makeItem, operation, at, n) }
    case 3:
      return { ...state, boxes: changeList(state.boxes, (id) => ({ id, subs: [makeSub("s", n)] }), operation, at, n) }
    case 4: {
      const box = state.boxes[at % Math.max(1, state.boxes.length)]
      if (box === undefined) return state
      const next = { ...box, subs: changeList(box.subs, makeSub, operation, n, at) }
      return { ...state, boxes: state.boxes.with(state.boxes.indexOf(box), next) }
    }
    case 5:
      return {
        ...state,
        record: operation % 3 === 0 ? drop(state.record, pickName(n)) : put(state.record, pickName(n), { n })
      }
    case 6: {
      const name = pickName(at)
      const subs = Object.hasOwn(state.lists, name) ? state.lists[name]! : []
      const lists = operation % 5 === 0
        ? drop(state.lists, name)
        : put(state.lists, name, changeList(subs, makeSub, operation, at, n))
      return { ...state, lists }
    }
    default:
      return { ...state, whole: { n } }
  }
}

const byte = Arbitrary.schema(Schema.Int.check(Schema.isBetween({ minimum: 0, maximum: 255 })))
const steps = Arbitrary.array(
  Arbitrary.array(Arbitrary.all([byte, byte, byte, byte] as const), { minLength: 1, maxLength: 6 }),
  { maxLength: 30 }
)
const empty: State = { count: 0, list: [], boxes: [], record: {}, lists: {}, whole: { n: 0 } }

describe("StateCodec", () => {
  it.effect.prop(
    "a randomly changed state reads back equal from the cache and from the store",
    { steps },
    ({ steps }) =>
      Effect.gen(function*() {
        const state = makeTestState(State)
        yield* state.write(empty)
        for (const [index, step] of steps.entries()) {
          // Every third write starts from a cold read.
          if (index % 3 === 2) yield* state.load
          // An aborted transaction attempt must leave the cache valid.
          yield* state.writeAndAbort(step.reduceRight((value, edit) => change(value, edit as any), state.value))
          const next = step.reduce((value, edit) => change(value, edit as any), state.value)
          assert.deepStrictEqual(yield* state.write(next), next)
          yield* state.check
          yield* state.checkShape
        }
        // Removed data must leave no rows behind.
        yield* state.write(empty)
        const left = (yield* rows).length
        yield* makeTestState(State).write(empty)
        assert.strictEqual(left, (yield* rows).length)
      }).pipe(Effect.provide(testLayer)),
    { arbitrary: { runs: byTier({ quick: 25, full: 150 }) } }
  )

  it.effect.prop(
    "reordering a list writes the minimum number of order keys",
    { numbers: Arbitrary.array(byte) },
    ({
      numbers
    }) =>
      Effect.gen(function*() {
        const ids = [...new Set(numbers)]
        const state = makeTestState(Schema.Array(Item))
        yield* state.write(ids.map((n) => makeItem(String(n), n)))
        const next = state.value.toSorted((a, b) => Number(a.id) - Number(b.id))
        const cost = yield* state.writeAndRecord(next)
        assert.lengthOf(cost, ids.length - longestRun(ids))
        assert.deepStrictEqual(yield* state.check, next)
      }).pipe(Effect.provide(testLayer)),
    { arbitrary: { runs: byTier({ quick: 25, full: 150 }) } }
  )

  it.effect("a write returns a frozen list with frozen items, and leaves its argument changeable", () =>
    Effect.gen(function*() {
      const state = makeTestState(Schema.Array(Item))
      const items = ["a", "b", "c"].map(makeItem)
      const written = yield* state.write(items)
      assert.isTrue([written, ...written].every(Object.isFrozen))
      assert.isFalse([items, ...items].some(Object.isFrozen))
    }).pipe(Effect.provide(testLayer)))

  it.effect("a server continues from the stored state after a handler mutates its list in place", () =>
    Effect.gen(function*() {
      class ItemList extends DgenServer.Service<ItemList>()("ItemList", {
        state: Schema.mutable(Schema.Array(Item)),
        messages: { Add: DgenServer.call({ payload: Schema.String, success: Schema.Int }) }
      }) {}
      const behaviour = ItemList.behaviour({
        init: Effect.succeed([]),
        handlers: {
          Add: (id, list) => {
            if (id === "in place") list.pop()
            return DgenServer.reply(list.length, [...list, makeItem(id, 0)])
          }
        }
      })
      const server = yield* ItemList.start(behaviour, { tuid: ["list"] })
      yield* server.priorityCall("Add", "a")
      assert.strictEqual((yield* Effect.exit(server.priorityCall("Add", "in place")))._tag, "Failure")
      assert.strictEqual(yield* server.priorityCall("Add", "b"), 1)
    }).pipe(Effect.scoped, Effect.provide(testLayer)))

  it.effect("a handler that mutates its state in place and crashes leaves no change for the next message", () =>
    Effect.gen(function*() {
      class Account extends DgenServer.Service<Account>()("Account", {
        state: Schema.Struct({ balance: Schema.mutableKey(Schema.Int) }),
        messages: { Deposit: DgenServer.call({ success: Schema.Int }), Crash: DgenServer.call() }
      }) {}
      const behaviour = Account.behaviour({
        init: Effect.succeed({ balance: 0 }),
        handlers: {
          Deposit: (_, { balance }) => DgenServer.reply(balance + 1, { balance: balance + 1 }),
          Crash: (_, state) => {
            state.balance += 100
            throw new Error("crash")
          }
        }
      })
      const server = yield* Account.start(behaviour, { tuid: ["account"] })
      yield* server.priorityCall("Deposit")
      assert.strictEqual((yield* Effect.exit(server.priorityCall("Crash")))._tag, "Failure")
      assert.strictEqual(yield* server.priorityCall("Deposit"), 2)
    }).pipe(Effect.scoped, Effect.provide(testLayer)))

  it.effect("an item can be inserted before an item that has the smallest order key", () =>
    Effect.gen(function*() {
      const state = makeTestState(Schema.Array(Item))
      yield* state.write([makeItem("a", 0)])
      const first = Buffer.from(`A${"0".repeat(25)}1`)
      yield* transactOnState((at) => Effect.map(CurrentAttempt, (edit) => edit.set(Tuple.pack([2, "a"], at), first)))
      yield* state.write([makeItem("b", 0), ...yield* state.load])
      yield* state.check
    }).pipe(Effect.provide(testLayer)))

  it.effect("removing 15,000 items takes less work than writing them", () =>
    Effect.gen(function*() {
      const state = makeTestState(Schema.Array(Item))
      const written = yield* countWork(state.write(Array.from({ length: 15_000 }, (_, n) => makeItem(`${n}`, n))))
      const removed = yield* countWork(state.write(state.value.slice(0, 1)))
      assert.isAbove(removed, 15_000)
      assert.isBelow(removed, written)
      // Quadratic work would take thousands of steps per item.
      assert.isBelow(written / 15_000, 1_000)
      assert.lengthOf(yield* state.check, 1)
    }).pipe(Effect.provide(testLayer)), NIGHTLY)

  const kinds = {
    term: StateCodec.term(Schema.Array(Box)) as Schema.Codec<ReadonlyArray<typeof Box.Type>, any>,
    components: Schema.Array(Box),
    split: Schema.Array(StateCodec.assigns(Box)),
    items: Schema.Array(StateCodec.term(Box)),
    terms: Schema.Array(Schema.Struct({ id: Schema.String, subs: StateCodec.term(Schema.Array(Sub)) }))
  }
  const boxes = [{ id: "a", subs: [makeSub("1", 1), makeSub("2", 2)] }, { id: "b", subs: [] }]
  for (const [from, before] of Object.entries(kinds)) {
    for (const [to, after] of Object.entries(kinds)) {
      if (from === to) continue
      it.effect(`a list stored as ${from} is read, changed and read back as ${to}`, () =>
        Effect.gen(function*() {
          const old = makeTestState(Schema.Struct({ boxes: before, other: Schema.Int }))
          const state = makeTestState(Schema.Struct({ boxes: after, other: Schema.Int }))
          const fresh = makeTestState(Schema.Struct({ boxes: after, other: Schema.Int }))
          const first = { boxes, other: 1 }
          yield* old.write(first)
          assert.deepStrictEqual(yield* state.load, first)
          // Unchanged parts keep their stored layout.
          assert.lengthOf(yield* state.writeAndRecord({ ...state.value, other: 2 }), 1)
          assert.deepStrictEqual(yield* state.check, { boxes, other: 2 })
          const next = [
            ...state.value.boxes.map((box) => ({ ...box, subs: [...box.subs, makeSub("new", 0)] })),
            boxes[1]!
          ]
          const changed = { boxes: next.map(({ id, subs }, i) => ({ id: `${id}${i}`, subs })), other: 3 }
          yield* state.write(changed)
          assert.deepStrictEqual(yield* state.check, changed)
          yield* state.checkShape
          const found = yield* rows
          yield* fresh.write(changed)
          assert.deepStrictEqual(found.map((row) => row.key), (yield* rows).map((row) => row.key))
          assert.deepStrictEqual(yield* old.load, changed)
          yield* old.write({ ...changed, boxes })
          assert.deepStrictEqual(yield* old.check, { ...changed, boxes })
        }).pipe(Effect.provide(testLayer)))
    }
  }

  it.effect("a schema can add and remove fields, and the rows of removed fields are preserved", () =>
    Effect.gen(function*() {
      const old = makeTestState(Schema.Struct({ a: Schema.Int, gone: Schema.Array(Item) }))
      yield* old.write({ a: 1, gone: [makeItem("x", 1)] })
      const state = makeTestState(Schema.Struct({ a: Schema.Int, fresh: Schema.optionalKey(Schema.Int) }))
      assert.deepStrictEqual(yield* state.load, { a: 1 })
      yield* state.write({ a: 1, fresh: 2 })
      yield* state.checkShape
      assert.deepStrictEqual((yield* rows).map((row) => row.key), [
        [1],
        [1, "a", 0, 1, 1],
        [1, "fresh", 0, 1, 1],
        [1, "gone", 2],
        [1, "gone", 2, "x"],
        [1, "gone", 2, "x", 0, 1, 1]
      ])
      assert.deepStrictEqual(yield* old.load, { a: 1, gone: [makeItem("x", 1)] })
      const strict = makeTestState(Schema.Struct({ a: Schema.String }))
      const error = yield* Effect.flip(strict.read)
      assert.strictEqual(error._tag, "StateError")
      assert.strictEqual((error as StateCodec.StateError).field, "a")
      const defaulted = makeTestState(
        Schema.Struct({ a: Schema.Int, more: Schema.Int.pipe(Schema.withDecodingDefaultKey(Effect.succeed(7))) })
      )
      assert.deepStrictEqual(yield* defaulted.load, { a: 1, more: 7 })
      yield* defaulted.write({ ...defaulted.value, a: 2 })
      assert.deepStrictEqual(yield* defaulted.check, { a: 2, more: 7 })
    }).pipe(Effect.provide(testLayer)))
})

/** Returns the length of the longest increasing subsequence, using the simple quadratic algorithm. */
const longestRun = (numbers: ReadonlyArray<number>): number => {
  const best: Array<number> = []
  numbers.forEach((n, i) => best.push(1 + Math.max(0, ...best.filter((_, j) => j < i && numbers[j]! < n))))
  return Math.max(0, ...best)
}
