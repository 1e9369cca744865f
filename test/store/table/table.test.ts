import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { MemoryBackend, Tenant, Tuple } from "effect-dgen"
import * as fs from "node:fs"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import { readText } from "../../../scripts/portable.mjs"
import type { Page } from "../../../src/internal/base/encoding/page.ts"
import { makeLocator } from "../../../src/internal/store/table/catalog.ts"
import * as Key from "../../../src/internal/store/table/key.ts"
import { isCount, makeIdSource } from "../../../src/internal/store/table/limits.ts"
import * as Table from "../../../src/internal/store/table/table.ts"
import * as Value from "../../../src/internal/store/table/value.ts"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { CHUNK_BYTES, chunkKey } from "../../../src/internal/store/transaction/operations/chunks.ts"
import { TABLES } from "../../../src/internal/tools/admin/check/catalog.ts"
import { overtake } from "../../support/commits.ts"
import { backgroundStep, race } from "../../support/races.ts"

const Shop = Table.space(Table.Library, "shop", [Key.string("name")], "A shop")
const Prices = Table.make(Shop, "price", {
  key: [Key.string("item"), Key.integer("size")],
  value: Value.schema(Schema.Int),
  about: ""
})
const Seats = Table.make(Shop, "seat", { key: [Key.integer("id")], value: Value.bytes, about: "" })
const Images = Table.make(Shop, "image", { key: [Key.integer("id")], value: Value.chunked(Value.bytes), about: "" })

const test = (title: string, body: (tx: Attempt) => Generator<Effect.Effect<any>, void, any>) =>
  it.effect(title, () =>
    Effect.provide(
      Tenant.transact(withAttempt((tx) => Effect.gen(() => body(tx)))),
      Layer.provide(Tenant.layer(["tables"]), MemoryBackend.layer)
    ))

const allPages = Effect.fnUntraced(function*<A>(read: (cursor: string | undefined) => Effect.Effect<Page<A>>) {
  const pages = [yield* read(undefined)]
  while (pages.at(-1)!.cursor !== undefined) pages.push(yield* read(pages.at(-1)!.cursor))
  return pages.map(({ items }) => items)
})

describe("typed tables", () => {
  test("pages return each row once in either direction, and only the rows within their bounds", function*(tx) {
    const prices = Prices.in(tx.prefix, ["a"])
    for (const item of ["hat", "hat\0", "sock"]) for (const size of [1, 2, 3, 4]) prices.set(tx, [item, size], size)
    Prices.in(tx.prefix, ["a\0"]).set(tx, ["hat", 9], 9)
    const sizes = (reverse: boolean, limit: number) =>
      Effect.map(
        allPages((cursor) => prices.page(tx, { within: ["hat"], cursor, limit, reverse })),
        (pages) => pages.map((rows) => rows.map(({ value }) => value))
      )
    assert.deepStrictEqual(yield* sizes(false, 2), [[1, 2], [3, 4]])
    assert.deepStrictEqual(yield* sizes(true, 3), [[4, 3, 2], [1]])
  })

  test("a cursor from outside the bounds of a page reveals no row outside them", function*(tx) {
    const prices = Prices.in(tx.prefix, ["a"])
    for (const item of ["a", "b", "c"]) prices.set(tx, [item, 1], 1)
    const keys = (cursor: string, reverse: boolean) =>
      Effect.map(
        prices.page(tx, { within: ["b"], cursor, limit: 9, reverse }),
        ({ items }) => items.map(({ key }) => key)
      )
    assert.deepStrictEqual(yield* keys("00", false), [["b", 1]])
    assert.deepStrictEqual(yield* keys("ff", true), [["b", 1]])
    assert.deepStrictEqual(yield* keys("ff", false), [])
  })

  test("pages of chunked values return each value whole, even if it has more chunks than the limit", function*(tx) {
    const images = Images.in(tx.prefix, ["a"])
    const lengths = [1, 5 * CHUNK_BYTES, 0, CHUNK_BYTES + 1, 2, 3 * CHUNK_BYTES]
    lengths.forEach((length, id) => images.set(tx, [id], new Uint8Array(length)))
    for (const limit of [1, 2, 3, 7]) {
      const pages = yield* allPages((cursor) => images.page(tx, { cursor, limit }))
      assert.deepStrictEqual(pages.flat().map(({ value }) => value?.length), lengths)
      assert.isTrue(pages.every(({ length }) => length >= 1 && length <= limit))
    }
  })

  test("a read reports each kind of damage, and removing a damaged row leaves the others", function*(tx) {
    const [prices, images] = [Prices.in(tx.prefix, ["a"]), Images.in(tx.prefix, ["a"])]
    tx.set(prices.pack(["hat"]), Uint8Array.of(1))
    prices.set(tx, ["hat", 1], 10)
    tx.set(prices.pack(["hat", 2]), Uint8Array.of(0xc1))
    images.set(tx, [1], new Uint8Array(2 * CHUNK_BYTES))
    tx.clear(chunkKey(images.pack([1]), 1, 2))
    const rows = yield* prices.range(tx)
    assert.deepStrictEqual(rows.map(({ damage }) => damage?.kind), ["unreadable", undefined, "unreadable"])
    assert.strictEqual((yield* images.read(tx, [1]))?.damage?.kind, "chunks")
    for (const row of rows) if (row.damage) prices.remove(tx, row)
    assert.deepStrictEqual((yield* prices.range(tx)).map(({ value }) => value), [10])
  })

  test("a value that is cleared or removed leaves no chunk, and takes none of its neighbour's", function*(tx) {
    const images = Images.in(tx.prefix, ["a"])
    for (const id of [1, 2, 3]) images.set(tx, [id], new Uint8Array(2 * CHUNK_BYTES))
    images.clear(tx, [1])
    images.remove(tx, (yield* images.read(tx, [3]))!)
    assert.deepStrictEqual(yield* Effect.forEach([1, 2, 3], (id) => images.has(tx, [id])), [false, true, false])
    images.set(tx, [3], new Uint8Array(1))
    const lengths = (options: Table.RangeOptions<readonly [number]>) =>
      Effect.map(images.range(tx, options), (rows) => rows.map(({ value }) => value?.length))
    assert.deepStrictEqual(yield* lengths({ reverse: true }), [1, 2 * CHUNK_BYTES])
    assert.deepStrictEqual(yield* lengths({ limit: 1 }), [2 * CHUNK_BYTES])
  })

  test("each kind of bound selects exactly its rows", function*(tx) {
    const prices = Prices.in(tx.prefix, ["a"])
    for (const [price, item] of ["a", "b", "c"].entries()) prices.set(tx, [item, 1], price)
    tx.set(prices.prefix, Uint8Array.of(1))
    const b = ["b", 1] as const
    const bounds = [
      { within: b },
      { from: b },
      { after: b },
      { before: b },
      { begin: prices.pack(b) },
      { end: prices.pack(b) }
    ]
    const found = yield* Effect.forEach(bounds, (bound) => prices.range(tx, bound))
    assert.deepStrictEqual(found.map((rows) => rows.map(({ value }) => value)), [[1], [1, 2], [2], [0], [1, 2], [0]])
    prices.clear(tx, ["b"])
    assert.deepStrictEqual(yield* Effect.forEach(["a", "b", "c"], (item) => prices.has(tx, [item])), [
      true,
      false,
      true
    ])
  })

  it("a value of another format, length or type counts as damaged", () => {
    const codec = Value.fields({ at: Value.Time, count: Value.counter }, { format: 1, isValid: ({ at }) => at !== 0 })
    const decode = (stored: unknown) => codec.decode(Value.schema(Schema.Unknown).encode(stored))
    const count = Value.counter.encode(7)
    assert.deepStrictEqual(decode([1, 5, count]), { at: 5, count: 7 })
    for (const stored of [null, [2, 5, count], [1, 5, count, 0], [1, 5, null], [1, 5, count.slice(1)]]) {
      assert.isUndefined(decode(stored))
    }
    for (const at of [0, "5", 9e15]) assert.isUndefined(decode([1, at, count]))
  })

  test("a space lists each instance once, even if one name is a byte prefix of another", function*(tx) {
    const names = ["a", "a\0", "b"]
    for (const name of names) for (const size of [1, 2]) Prices.in(tx.prefix, [name]).set(tx, ["hat", size], 1)
    tx.set(Tuple.pack([7], Shop.prefix(tx.prefix, [])), Uint8Array.of(1))
    const pages = yield* allPages((cursor) => Shop.children(tx, [], { cursor, limit: 3 }))
    assert.deepStrictEqual(pages.flat().map(({ key }) => key?.[0]), [...names, undefined])
  })

  test("a space is cleared and listed without its neighbours, also behind a damaged key", function*(tx) {
    for (const name of ["a", "a\0", "b"]) Prices.in(tx.prefix, [name]).set(tx, ["hat", 1], 1)
    tx.set(Tuple.pack([null], Shop.prefix(tx.prefix, [])), Uint8Array.of(1))
    Shop.clear(tx, ["a"])
    const names = (within?: readonly [string]) =>
      Effect.map(Shop.children(tx, [], { limit: 9, within }), ({ items }) => items.map(({ key }) => key?.[0]))
    assert.deepStrictEqual([yield* names(), yield* names(["b"])], [[undefined, "a\0", "b"], ["b"]])
  })

  test("pages reach the small values behind a large one, and a last value that lacks a chunk", function*(tx) {
    const images = Images.in(tx.prefix, ["a"])
    const lengths = [5 * CHUNK_BYTES, 1, 2 * CHUNK_BYTES]
    lengths.forEach((length, id) => images.set(tx, [id], new Uint8Array(length)))
    tx.clear(chunkKey(images.pack([2]), 1, 2))
    const pages = yield* allPages((cursor) => images.page(tx, { cursor, limit: 1 }))
    assert.deepStrictEqual(pages.flat().map(({ value }) => value?.length), [5 * CHUNK_BYTES, 1, undefined])
  })

  test("a reverse range with a limit returns the last row", function*(tx) {
    for (const rows of [Seats.in(tx.prefix, ["a"]), Images.in(tx.prefix, ["a"])]) {
      for (const id of [1, 2]) rows.set(tx, [id], Uint8Array.of(id))
      assert.deepStrictEqual((yield* rows.range(tx, { reverse: true, limit: 1 })).map(({ key }) => key), [[2]])
    }
  })

  it("a value is read as it was written, unless it does not match its schema", () => {
    const codec = Value.fields({ price: Value.schema(Schema.Int) })
    assert.deepStrictEqual([7, 0.5].map((price) => codec.decode(codec.encode({ price }))), [{ price: 7 }, undefined])
  })

  it("a key with another type, an empty tuid or a further element counts as damaged", () => {
    const unpack = (key: Tuple.Tuple) => Key.unpackAll([Key.tuid, Key.oneOf("kind", ["job"])], Tuple.pack(key), 0)
    assert.deepStrictEqual(unpack([["a"], "job"]), [["a"], "job"])
    for (const key of [["a", "job"], [[], "job"], [["a"], "other"], [["a"], "job", 1]]) assert.isUndefined(unpack(key))
  })

  it("a stored count is a safe integer that is not negative", () => {
    assert.deepStrictEqual([0, 7, -1, 0.5, 2 ** 53, "1", null].filter(isCount), [0, 7])
  })

  it("ids differ within a process and between processes", () => {
    const nextId = makeIdSource("test")
    const backends = [1, 2].map((n) => ({ processId: new Uint8Array(16).fill(n) }))
    assert.lengthOf(new Set([...backends, ...backends].map((backend) => nextId(backend).join())), 4)
  })

  it("a key belongs to the table that it matches, or else to the table in whose range it lies", () => {
    const Unnamed = Table.make(Shop, [], { key: [Key.integer("id")], value: Value.bytes, about: "" })
    const Currency = Table.make(Shop, "price", { key: [], value: Value.bytes, about: "" })
    const [tenant, tables] = [Uint8Array.of(1), { Currency, Prices, Images, Unnamed }]
    const locate = makeLocator(Object.values(tables))
    const names = [["price"], ["price", "hat", 1], ["image", "damaged"], [7], ["unknown"]].map((key) => {
      const found = locate(tenant, Tuple.pack(key, Shop.prefix(tenant, ["a"])))
      return Object.entries(tables).find(([, table]) => table === found?.table)?.[0]
    })
    assert.deepStrictEqual(names, ["Currency", "Prices", "Images", "Unnamed", undefined])
  })

  it("every table that the library declares is in the catalog of the consistency check", () => {
    const src = path.join(import.meta.dirname, "../../../src")
    const declarations = fs.globSync("**/*.ts", { cwd: src }).flatMap((file) =>
      readText(path.join(src, file)).match(/^(export )?const \w+(: .*)? = Table\.make\(/gm)
        ?.map((declaration) => ({ file, name: /const (\w+)/.exec(declaration)![1]! })) ?? []
    )
    assert.isAbove(declarations.length, 10)
    return Promise.all(declarations.map(async ({ file, name }) => {
      const table = (await import(/* @vite-ignore */ pathToFileURL(path.join(src, file)).href))[name]
      assert.isTrue(TABLES.includes(table), `Export ${name} from ${file}, and add that module to check/catalog.ts`)
    }))
  })
})

type Lookup = (rows: Table.Rows<readonly [number], Uint8Array>, tx: Attempt) => Effect.Effect<unknown>

const LOOKUPS: Record<string, Lookup> = {
  "read": (rows, tx) => rows.read(tx, [1]),
  "get": (rows, tx) => rows.get(tx, [1]),
  "has": (rows, tx) => rows.has(tx, [1]),
  "range": (rows, tx) => Effect.map(rows.range(tx, { limit: 1 }), ([row]) => row),
  "a reverse range": (rows, tx) => Effect.map(rows.range(tx, { reverse: true }), ([row]) => row),
  "page": (rows, tx) => Effect.map(rows.page(tx, { limit: 1, snapshot: false }), ({ items }) => items[0])
}

for (const [name, lookup] of Object.entries(LOOKUPS)) {
  race(`two transactions do not both create a row that ${name} has not found`, function*() {
    for (const table of [Seats, Images]) {
      const create = backgroundStep((tx) => {
        const rows = table.in(tx.prefix, ["a"])
        return Effect.map(lookup(rows, tx), (found) => {
          rows.set(tx, [1], Uint8Array.of(1))
          return !found
        })
      })
      assert.deepStrictEqual(yield* overtake(create, create), [false, true])
    }
    yield* backgroundStep((tx) => Effect.sync(() => Shop.clear(tx, [])))
  })
}
