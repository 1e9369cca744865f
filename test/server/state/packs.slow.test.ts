/** Tests states whose rows are stored in packs, and strings with lone surrogates in the keys of a state. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, HashMap, Schema } from "effect"
import { type Backend, DgenServer, StateCodec, Tuple } from "effect-dgen"
import { hash } from "node:crypto"
import { decodeMsgpack, encodeMsgpack } from "../../../src/internal/base/encoding/msgpack.ts"
import { decodeWtf8, encodeWtf8 } from "../../../src/internal/base/encoding/wtf8.ts"
import { pack, unpack } from "../../../src/internal/server/state/packs.ts"
import { parseRows } from "../../../src/internal/server/state/read.ts"
import { makeStoragePlan } from "../../../src/internal/server/state/storagePlan.ts"
import { writeValue } from "../../../src/internal/server/state/write.ts"
import { StateWriteSet } from "../../../src/internal/server/state/writeSet.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { STRINGS } from "../../support/strings.ts"
import { makeTestState, rows, testLayer, transactOnState } from "./support.ts"

const Item = Schema.Struct({ id: Schema.String, n: Schema.Int })
const fields = { list: Schema.Array(Item), text: Schema.String }
const State = Schema.Struct({ ...fields, record: Schema.Record(Schema.String, Schema.Int) })

/** Long ids make the rows expensive, so that few of them exceed a transaction. */
const item = (n: number) => ({ id: `${n}`.padEnd(1_000, "."), n })
const large = {
  list: Array.from({ length: 1_500 }, (_, n) => item(n)),
  text: "x".repeat(200_000),
  record: { a: 1, b: 2 }
}

const countPacks = Effect.map(rows, (found) => found.filter(({ key }) => key[0] === 3).length)

describe("packed rows", () => {
  it.effect("a state that is too large to write row by row is packed, and every later change is kept", () =>
    Effect.gen(function*() {
      const state = makeTestState(State)
      yield* state.write(large)
      assert.isAbove(yield* countPacks, 40)
      const changes: ReadonlyArray<(value: typeof State.Type) => typeof State.Type> = [
        (value) => ({ ...value, list: value.list.with(700, { ...value.list[700]!, n: -1 }) }),
        (value) => ({ ...value, list: value.list.toSpliced(10, 300, item(-1)) }),
        (value) => ({ ...value, list: [...value.list.slice(1), value.list[0]!] }),
        (value) => ({ ...value, text: "short", record: { b: 3, c: 4 } }),
        (value) => ({ ...value, list: value.list.map(({ id, n }) => ({ id, n: n + 1 })).reverse() }),
        (value) => ({ ...value, list: [] })
      ]
      for (const change of changes) {
        const next = change(state.value)
        yield* state.writeAndAbort({ ...next, list: next.list.slice(5) })
        yield* state.write(next)
        assert.deepStrictEqual(yield* state.check, next)
      }
      assert.isAtMost(yield* countPacks, 2)
    }).pipe(Effect.provide(testLayer)))

  it.effect("the first change of a packed row rewrites one pack, and later changes write only the row", () =>
    Effect.gen(function*() {
      const state = makeTestState(State)
      yield* state.write(large)
      yield* state.load
      const change = (a: number) => state.writeAndRecord({ ...state.value, record: { ...state.value.record, a } })
      assert.lengthOf(yield* change(5), 2)
      assert.lengthOf(yield* change(6), 1)
    }).pipe(Effect.provide(testLayer)))

  it.effect("an update that rewrites a state in packs keeps the fields that its schema does not declare", () =>
    Effect.gen(function*() {
      const [newer, older] = [makeTestState(State), makeTestState(Schema.Struct(fields))]
      yield* newer.write({ ...large, list: [] })
      yield* older.write({ ...yield* older.load, list: large.list })
      assert.isAbove(yield* countPacks, 0)
      assert.deepStrictEqual(yield* newer.load, large)
      assert.strictEqual(older.size, newer.size)
    }).pipe(Effect.provide(testLayer)))

  it.effect("a row that is stored both in a pack and under its own key is reported as damage", () =>
    Effect.gen(function*() {
      const state = makeTestState(State)
      yield* state.write(large)
      yield* transactOnState((prefix) =>
        Effect.map(CurrentAttempt, (tx) => tx.set(Tuple.pack([1], prefix), new Uint8Array()))
      )
      assert.include((yield* Effect.flip(state.read)).message, "a pack of rows is damaged")
    }).pipe(Effect.provide(testLayer)))

  it("the packs of a list or a map are hardly larger than its size, whatever its ids are", () => {
    const Split = Schema.Struct({ id: Schema.String, tags: Schema.Record(Schema.String, Schema.Int) })
    const Pairs = StateCodec.components(Schema.HashMap(Schema.String, Schema.Int))
    const prefix = Uint8Array.of(9)
    for (const [length, suffix] of [[8, ""], [20, ""], [36, ""], [36, "\0é"], [36, "\ud800"], [64, ""]] as const) {
      const ids = Array.from({ length: 300 }, (_, n) => hash("sha256", `${n}`).slice(0, length) + suffix)
      const states: ReadonlyArray<readonly [Schema.Codec<any, any>, unknown]> = [
        [Schema.Array(Item), ids.map((id) => ({ id, n: 1 }))],
        [Schema.Array(Split), ids.map((id) => ({ id, tags: { a: 1 } }))],
        [Pairs, HashMap.fromIterable(ids.map((id) => [id, 1] as const))]
      ]
      for (const [schema, value] of states) {
        const writes = new StateWriteSet(prefix, prefix)
        const { size } = writeValue(writes, makeStoragePlan(schema), prefix, undefined, value, [])
        const rows = writes.appliedTo([])
        const packed = pack(rows, prefix).rows
        assert.isBelow(packed.reduce((sum, row) => sum + row.value.length, 0), 1.15 * size)
        const hex = (all: typeof rows) => all.map(({ key, value }) => Buffer.concat([key, value]).toString("hex"))
        assert.deepStrictEqual(hex(unpack(packed, prefix).rows), hex(rows))
        assert.strictEqual(parseRows(packed, prefix).size, size)
      }
    }
  })

  it("the keys of the packs fit in a transaction beside a state at the limit, even with the longest hosted tuid", () => {
    for (const [prefixBytes, idBytes, length] of [[700, 36, 3_000], [2_100, 12, 6_000], [2_100, 240, 1_000]] as const) {
      const prefix = new Uint8Array(prefixBytes).fill(9)
      const idOf = (n: number) => hash("sha256", `${n}`, "base64").padEnd(idBytes, ".").slice(0, idBytes)
      const list = Array.from({ length }, (_, n) => ({ id: idOf(n), n }))
      const writes = new StateWriteSet(new Uint8Array(0), prefix)
      const { size } = writeValue(writes, makeStoragePlan(Schema.Array(Item)), prefix, undefined, list, [])
      const rows = writes.appliedTo([])
      const { cost, packs } = writes.toRewriteInPacks(rows)
      assert.isBelow(cost / size * DgenServer.STATE_LIMIT_BYTES, 9_700_000, `${prefixBytes}, ${idBytes}`)
      assert.isBelow(Math.max(...packs.map(({ value }) => value.length)), 100_000)
      assert.strictEqual(parseRows(packs, prefix).size, size)
    }
  })

  it("a pack that is malformed or out of order is rejected", () => {
    const prefix = Uint8Array.of(9)
    const row = (n: number): Backend.KeyValue => ({ key: Tuple.pack([0, n], prefix), value: Uint8Array.of(n) })
    const [stored] = pack([row(1), row(2)], prefix).rows
    assert.deepStrictEqual(unpack([stored!], prefix).rows, [row(1), row(2)])
    assert.throws(() => unpack(pack([row(2), row(1)], prefix).rows, prefix), /damaged/)
    for (const value of [1, [], ["a", "b"], [new Uint8Array(1)], [1, new Uint8Array(1), new Uint8Array(1)]]) {
      assert.throws(() => unpack([{ key: stored!.key, value: encodeMsgpack(value, []) }], prefix), /damaged/)
    }
  })
})

describe("lone surrogates", () => {
  it("every string of up to four code units round-trips through MessagePack", () => {
    const units = ["", "a", "é", "\ud7ff", "\ud800", "\udbff", "\udc00", "\udfff", "\ufeff", "\ufffd"]
    const texts = [1, 2, 3].reduce((all) => all.flatMap((text) => units.map((unit) => text + unit)), units)
    for (const text of texts) {
      assert.deepStrictEqual(decodeMsgpack(encodeMsgpack({ [text]: text }, []), []), { [text]: text })
    }
  })

  it("WTF-8 accepts only one encoding of each string", () => {
    const halves = [...encodeWtf8("\ud83d"), ...encodeWtf8("\ude00")]
    for (const bytes of [halves, [0x61], [], [0xed, 0xa0], [0xed, 0xa0, 0x80, 0xff]]) {
      assert.isUndefined(decodeWtf8(Uint8Array.from(bytes)))
    }
  })

  it.effect("record keys, item ids and map keys keep every string, and remove only the one that is named", () =>
    Effect.gen(function*() {
      const state = makeTestState(Schema.Struct({
        record: Schema.Record(Schema.String, Schema.String),
        list: Schema.Array(Schema.Struct({ id: Schema.String })),
        map: StateCodec.components(Schema.HashMap(Schema.String, Schema.String)),
        set: Schema.ReadonlySet(Schema.String)
      }))
      for (let first = 0; first < STRINGS.length; first++) {
        const texts = STRINGS.slice(first)
        const pairs = texts.map((text) => [text, text] as const)
        const record = Object.fromEntries(pairs)
        yield* state.write({
          record,
          list: texts.map((id) => ({ id })),
          map: HashMap.make(...pairs),
          set: new Set(texts)
        })
        const read = (yield* state.read)!
        assert.deepStrictEqual(Object.keys(read.value.record), Object.keys(state.value.record))
        assert.deepStrictEqual([read.value.record, Object.fromEntries(read.value.map)], [record, record])
        assert.deepStrictEqual([read.value.list.map(({ id }) => id), [...read.value.set]], [texts, texts])
        assert.strictEqual(read.size, state.size)
      }
    }).pipe(Effect.provide(testLayer)))
})
