import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { MemoryBackend, Tenant, Tuple } from "effect-dgen"
import * as fs from "node:fs"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import { readText } from "../../../scripts/portable.mjs"
import type { Page } from "../../../src/internal/base/encoding/page.ts"
import * as Key from "../../../src/internal/store/table/key.ts"
import * as Table from "../../../src/internal/store/table/table.ts"
import * as Value from "../../../src/internal/store/table/value.ts"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { CHUNK_BYTES, chunkKey } from "../../../src/internal/store/transaction/chunks.ts"
import { withAttempt } from "../../../src/internal/store/transaction/service.ts"
import { TABLES } from "../../../src/internal/tools/admin/check/catalog.ts"

const Shop = Table.space(Table.Library, "shop", [Key.string("name")], "A shop")
const Prices = Table.make(Shop, "price", {
  key: [Key.string("item"), Key.integer("size")],
  value: Value.schema(Schema.Int),
  about: ""
})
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

  test("a space lists each instance once, even if one name is a byte prefix of another", function*(tx) {
    const names = ["a", "a\0", "b"]
    for (const name of names) for (const size of [1, 2]) Prices.in(tx.prefix, [name]).set(tx, ["hat", size], 1)
    tx.set(Tuple.pack([7], Shop.prefix(tx.prefix, [])), Uint8Array.of(1))
    const pages = yield* allPages((cursor) => Shop.children(tx, [], { cursor, limit: 3 }))
    assert.deepStrictEqual(pages.flat().map(({ key }) => key?.[0]), [...names, undefined])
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
