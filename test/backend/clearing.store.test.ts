/**
 * Conformance tests for clearing large ranges. Every backend must clear a range in one commit that is visible
 * immediately.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { type Backend, Tenant, Transaction, Tuple } from "effect-dgen"
import { inOwnRuntime } from "../support/ownRuntime.ts"
import { storeSuite } from "../support/storeSuite.ts"

const ROWS = 1_500
const ROWS_PER_COMMIT = 500

const value = (n: number) => Uint8Array.of(n & 0xff, n >> 8)
const rowKey = (i: number) => ["row", i] as const

const fill = (from = 0) =>
  Effect.forEach(
    Array.from({ length: ROWS / ROWS_PER_COMMIT }, (_, part) => from + part * ROWS_PER_COMMIT),
    (first) =>
      Tenant.transact(Effect.forEach(
        Array.from({ length: ROWS_PER_COMMIT }, (_, i) => first + i),
        (i) => Transaction.set(rowKey(i), value(i)),
        { discard: true }
      )),
    { discard: true }
  )

const readRowNumbers = (options?: { readonly limit?: number; readonly reverse?: boolean }) =>
  Effect.map(Transaction.getRange(["row"], options), (rows) => rows.map(({ key }) => key[1]))

const storedRowNumbers = (options?: { readonly limit?: number; readonly reverse?: boolean }) =>
  Tenant.transact(readRowNumbers(options))

storeSuite((name, backend) => {
  let paths = 0
  const live = <E>(title: string, test: Effect.Effect<void, E, Tenant.Tenant | Backend.Backend>) =>
    it.live(
      title,
      () => test.pipe(Effect.provide(Tenant.layer(["clearing", String(++paths)]).pipe(Layer.provideMerge(backend))))
    )

  describe(`${name}: clearing large ranges`, () => {
    live(
      "clearing a large range removes all its keys in one commit, and no other keys",
      Effect.gen(function*() {
        yield* fill()
        yield* Tenant.transact(Transaction.set(["s"], value(1)))
        yield* Tenant.transact(Transaction.clearRange(["row"]))
        assert.deepStrictEqual(yield* storedRowNumbers(), [])
        assert.deepStrictEqual(yield* storedRowNumbers({ reverse: true, limit: 1 }), [])
        assert.strictEqual(yield* Tenant.transact(Transaction.get(rowKey(7))), undefined)
        assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["s"])), value(1))
      })
    )
    live(
      "keys written into a cleared range, in the same commit or later, are readable",
      Effect.gen(function*() {
        yield* fill()
        yield* Tenant.transact(Effect.gen(function*() {
          yield* Transaction.set(rowKey(3), value(1))
          yield* Transaction.clearRange(["row"])
          yield* Transaction.set(rowKey(5), value(2))
          yield* Transaction.add(rowKey(6), 3n)
          assert.deepStrictEqual(yield* readRowNumbers(), [5, 6])
        }))
        assert.deepStrictEqual(yield* storedRowNumbers(), [5, 6])
        yield* Tenant.transact(Transaction.add(rowKey(8), 4n))
        yield* Tenant.transact(Transaction.set(rowKey(1_000), value(9)))
        yield* Tenant.transact(Transaction.clear(rowKey(5)))
        assert.deepStrictEqual(yield* storedRowNumbers(), [6, 8, 1_000])
        assert.deepStrictEqual(yield* storedRowNumbers({ limit: 2, reverse: true }), [1_000, 8])
        assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(rowKey(1_000))), value(9))
        const [added] = yield* Tenant.transact(Transaction.getRange(["row"], { limit: 1 }))
        assert.deepStrictEqual([...added!.value], [3, 0, 0, 0, 0, 0, 0, 0])
      })
    )
    live(
      "a large range can be refilled and cleared again, and cleared ranges can overlap",
      Effect.gen(function*() {
        for (let round = 0; round < 3; round++) {
          yield* fill()
          assert.strictEqual((yield* storedRowNumbers()).length, ROWS)
          yield* Tenant.transact(Transaction.clearRange(["row"]))
          assert.deepStrictEqual(yield* storedRowNumbers(), [])
        }
        yield* fill()
        const part = (begin: number, end: number) =>
          Tenant.transact(Transaction.clearRange({ begin: rowKey(begin), end: rowKey(end) }))
        yield* part(200, 1_100)
        yield* Tenant.transact(Transaction.set(rowKey(600), value(1)))
        yield* part(300, 1_300)
        yield* Tenant.transact(Transaction.set(rowKey(700), value(1)))
        const expected = Array.from({ length: ROWS }, (_, i) => i).filter((i) => i < 200 || i === 700 || i >= 1_300)
        assert.deepStrictEqual(yield* storedRowNumbers(), expected)
        assert.deepStrictEqual(yield* storedRowNumbers({ reverse: true }), expected.toReversed())
      })
    )
    live(
      "concurrent writes and range clears apply in commit order",
      Effect.gen(function*() {
        yield* fill()
        // The store chooses the order of concurrent transactions, and their versionstamps record it.
        const stamped = (step: number, body: Effect.Effect<unknown, never, Transaction.Transaction>) =>
          Tenant.transact(
            Effect.andThen(body, Transaction.setVersionstampedValue(["order", step], [Tuple.Versionstamp.incomplete()]))
          )
        const steps = [
          Transaction.set(rowKey(1), value(1)),
          Transaction.clearRange(["row"]),
          Transaction.set(rowKey(2), value(2)),
          Effect.flatMap(readRowNumbers(), (rows) => Transaction.set(["count"], value(rows.length)))
        ]
        yield* Effect.forEach(steps, (body, step) => stamped(step, body), { concurrency: "unbounded" })
        const stamps = yield* Tenant.transact(Transaction.getRange(["order"]))
        assert.lengthOf(new Set(stamps.map((stamp) => String(stamp.value))), steps.length)
        const rows = new Set(Array.from({ length: ROWS }, (_, i) => i))
        let count = 0
        const model = [() => rows.add(1), () => rows.clear(), () => rows.add(2), () => count = rows.size]
        for (const { key } of stamps.toSorted((a, b) => Buffer.compare(a.value, b.value))) model[key[1] as number]!()
        assert.deepStrictEqual(yield* storedRowNumbers(), [...rows].toSorted((a, b) => a - b))
        assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["count"])), value(count))
      })
    )
    live(
      "a transaction that began before a range clear sees all of the range or none of it, and conflicts",
      Effect.gen(function*() {
        yield* fill()
        const context = yield* Effect.context<Tenant.Tenant>()
        const clearAll = inOwnRuntime(Tenant.transact(Transaction.clearRange(["row"])), context)
        let attempts = 0
        const found = yield* Tenant.transact(Effect.gen(function*() {
          const row = yield* Transaction.get(rowKey(1))
          if (attempts++ === 0) yield* clearAll
          const rest = yield* readRowNumbers()
          assert.strictEqual(rest.length, row === undefined ? 0 : ROWS)
          yield* Transaction.set(["seen"], value(rest.length))
          return rest.length
        }))
        assert.deepStrictEqual([found, attempts], [0, 2])
      })
    )
    live(
      "clearing a large range fires a watch on one of its keys",
      Effect.gen(function*() {
        yield* fill()
        const watch = yield* Tenant.transact(Transaction.watch(rowKey(9)))
        yield* Tenant.transact(Transaction.clearRange(["row"]))
        yield* watch.changed
      })
    )
    live(
      "a removed tenant with many keys is empty when it is created again",
      Effect.gen(function*() {
        const path = ["clearing", "removed", name]
        const inside = <A, E>(effect: Effect.Effect<A, E, Tenant.Tenant>) => Effect.provide(effect, Tenant.layer(path))
        yield* inside(fill())
        assert.isTrue(yield* Tenant.remove(path))
        yield* inside(Tenant.transact(Transaction.set(rowKey(4), value(1))))
        assert.deepStrictEqual(yield* inside(storedRowNumbers()), [4])
      })
    )
  })
})
