/**
 * Conformance tests of reads, writes and their atomicity. The author of a backend runs them (`driver/Conformance.ts`)
 * to check that it behaves like the built-in ones.
 */
import * as Arr from "effect/Array"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Random from "effect/Random"
import assert from "node:assert/strict"
import * as Tenant from "../../../Tenant.ts"
import * as Transaction from "../../../Transaction.ts"
import { SeededRandom } from "../../backend/memory/simulation/random.ts"
import * as Counters from "../../base/encoding/counters.ts"
import { assertFails, bytes, group } from "./harness.ts"

const rowKeys = (rows: ReadonlyArray<Transaction.KeyValue>) => rows.map((row) => row.key)

export const readsAndWrites = group("reads and writes", (test) => {
  test("a value is readable after its commit and absent after a clear", function*() {
    yield* Tenant.transact(Transaction.set(["a", 1], bytes(7)))
    assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["a", 1])), bytes(7))
    yield* Tenant.transact(Transaction.clear(["a", 1]))
    assert.strictEqual(yield* Tenant.transact(Transaction.get(["a", 1])), undefined)
  })
  test("mutating a buffer that was read or written does not change the store", function*() {
    const written = bytes(7)
    yield* Tenant.transact(Effect.gen(function*() {
      yield* Transaction.set(["a"], written)
      written[0] = 0
      const readBack = yield* Transaction.get(["a"])
      readBack![0] = 1
    }))
    for (let i = 0; i < 3; i++) {
      const value = yield* Tenant.transact(Transaction.get(["a"]))
      const rows = yield* Tenant.transact(Transaction.getRange([]))
      assert.deepStrictEqual([value, rows[0]?.value], [bytes(7), bytes(7)])
      value![0] = 2
      rows[0]!.value[0] = 3
    }
  })
  test("a transaction reads its own writes merged with the stored values", function*() {
    yield* Tenant.transact(Effect.forEach([1, 2, 3, 4, 5], (n) => Transaction.set([n], bytes(n))))
    const rows = yield* Tenant.transact(Effect.gen(function*() {
      yield* Transaction.clearRange({ begin: [2], end: [4] })
      yield* Transaction.set([3], bytes(33))
      yield* Transaction.set([6], bytes(66))
      yield* Transaction.clear([5])
      return {
        all: yield* Transaction.getRange([]),
        two: yield* Transaction.getRange([], { limit: 2 }),
        last: yield* Transaction.getRange([], { limit: 2, reverse: true }),
        middle: yield* Transaction.getRange({ begin: [2], end: [6] }),
        cleared: yield* Transaction.get([2]),
        written: yield* Transaction.get([3])
      }
    }))
    assert.deepStrictEqual(rowKeys(rows.all), [[1], [3], [4], [6]])
    assert.deepStrictEqual(rowKeys(rows.two), [[1], [3]])
    assert.deepStrictEqual(rowKeys(rows.last), [[6], [4]])
    assert.deepStrictEqual(rowKeys(rows.middle), [[3], [4]])
    assert.strictEqual(rows.cleared, undefined)
    assert.deepStrictEqual(rows.written, bytes(33))
    assert.deepStrictEqual(rowKeys(yield* Tenant.transact(Transaction.getRange([]))), [[1], [3], [4], [6]])
  })
  test("reads after random writes in several transactions match a sorted map", function*() {
    const seed = yield* Random.nextIntBetween(0, 2 ** 31 - 1)
    const generator = new SeededRandom(seed)
    const random = (below: number) => generator.between(0, below - 1)
    const model = new Map<number, number>()
    const operations = ["set", "clear", "clearRange", "readReverse", "read"] as const
    for (let round = 0; round < 40; round++) {
      const steps = Arr.makeBy(12, () => ({
        op: operations[random(operations.length)],
        key: random(20),
        otherKey: random(20),
        value: random(250)
      }))
      yield* Tenant.transact(Effect.forEach(steps, ({ key, op, otherKey, value }) =>
        Effect.gen(function*() {
          const low = Math.min(key, otherKey)
          const high = Math.max(key, otherKey)
          if (op === "set") {
            yield* Transaction.set([key], bytes(value))
            model.set(key, value)
          } else if (op === "clear") {
            yield* Transaction.clear([key])
            model.delete(key)
          } else if (op === "clearRange") {
            yield* Transaction.clearRange({ begin: [low], end: [high] })
            for (let cleared = low; cleared < high; cleared++) model.delete(cleared)
          } else {
            const limit = 1 + (value % 6)
            const reverse = op === "readReverse"
            const rows = yield* Transaction.getRange({ begin: [low], end: [high] }, { limit, reverse })
            const expected = [...model].filter(([key]) => low <= key && key < high).sort((x, y) => x[0] - y[0])
            if (reverse) expected.reverse()
            const found = rows.map((row) => [row.key[0], row.value[0]])
            assert.deepStrictEqual(found, expected.slice(0, limit), `seed ${seed}, round ${round}`)
          }
        })))
    }
  })
  test("atomic additions start from zero, accumulate, and are visible in their own transaction", function*() {
    const inside = yield* Tenant.transact(Effect.gen(function*() {
      yield* Transaction.add(["n"], 5)
      yield* Transaction.add(["n"], -2)
      return Counters.decode(yield* Transaction.get(["n"]))
    }))
    assert.strictEqual(inside, 3)
    yield* Tenant.transact(Transaction.add(["n"], 10))
    assert.strictEqual(Counters.decode(yield* Tenant.transact(Transaction.get(["n"]))), 13)
  })
})

export const atomicity = group("atomicity", (test) => {
  const ends = { fails: Effect.fail("no"), dies: Effect.die(new Error("no")), "is interrupted": Effect.interrupt }
  for (const [how, end] of Object.entries<Effect.Effect<never, string>>(ends)) {
    test(`a transaction that writes and then ${how} commits nothing`, function*() {
      const exit = yield* Effect.exit(Tenant.transact(Effect.andThen(Transaction.set(["x"], bytes(1)), end)))
      assert.ok(Exit.isFailure(exit))
      assert.deepStrictEqual(yield* Tenant.transact(Transaction.getRange([])), [])
    })
  }
  test("a transaction that catches a store error commits nothing", function*() {
    const swallow = Effect.gen(function*() {
      yield* Transaction.set(["before"], bytes(1))
      yield* Effect.exit(Transaction.set(["big"], new Uint8Array(100_001)))
      return "continued"
    })
    yield* assertFails("EntryTooLarge", Tenant.transact(swallow), /a value of/)
    assert.deepStrictEqual(yield* Tenant.transact(Transaction.getRange([])), [])
  })
  test("two interleaved read-modify-write transactions on one key lose no update", function*() {
    const both = yield* Deferred.make<void>()
    let arrived = 0
    const body = Effect.gen(function*() {
      const value = (yield* Transaction.get(["n"]))?.[0] ?? 0
      arrived++
      if (arrived === 2) yield* Deferred.succeed(both, undefined)
      yield* Deferred.await(both)
      yield* Transaction.set(["n"], bytes(value + 1))
    })
    yield* Effect.all([Tenant.transact(body), Tenant.transact(body)], { concurrency: "unbounded" })
    assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["n"])), bytes(2))
    assert.ok(arrived >= 3, "neither transaction ran again")
  })
  test("fifty concurrent increments that yield between the read and the write add up to fifty", function*() {
    const body = Effect.gen(function*() {
      const value = (yield* Transaction.get(["n"]))?.[0] ?? 0
      yield* Effect.yieldNow
      yield* Transaction.set(["n"], bytes(value + 1))
    })
    yield* Effect.all(Array.from({ length: 50 }, () => Tenant.transact(body)), { concurrency: "unbounded" })
    assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["n"])), bytes(50))
  })
})
