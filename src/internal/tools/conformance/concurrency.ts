/**
 * Conformance tests of conflicts, versionstamps and watches. The author of a backend runs them
 * (`driver/Conformance.ts`) to check that it isolates and orders concurrent transactions as the library assumes.
 *
 * The terms are FoundationDB's. A *snapshot read* causes no conflict. A *versionstamp* is the increasing id of a
 * commit, which the store fills into a key or a value. A *watch* fires when its key changes.
 */
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import assert from "node:assert/strict"
import * as Tenant from "../../../Tenant.ts"
import * as Transaction from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { assertFails, bytes, group } from "./harness.ts"

type Body = Effect.Effect<unknown, never, Transaction.Transaction>

export const conflicts = group("conflicts", (test) => {
  /**
   * Returns the number of attempts of a transaction that runs `read`, waits for `other` to commit, and then writes
   * an unrelated key.
   */
  const countAttempts = Effect.fnUntraced(function*(read: Body, other: Body) {
    let count = 0
    const hasRead = yield* Latch.make()
    const overtaken = yield* Latch.make()
    const fiber = yield* Effect.forkChild(Tenant.transact(Effect.gen(function*() {
      count++
      yield* read
      yield* Effect.andThen(hasRead.open, overtaken.await)
      yield* Transaction.set(["elsewhere"], bytes(1))
    })))
    yield* hasRead.await
    yield* Tenant.transact(other)
    yield* overtaken.open
    yield* Fiber.join(fiber)
    return count
  })

  const { add, clearRange, get, getRange } = Transaction
  const set = (...key: Tuple.Tuple) => Transaction.set(key, bytes(9))
  const cases: ReadonlyArray<readonly [title: string, attempts: number, read: Body, other: Body]> = [
    ["a read and a concurrent write of the same key", 2, get(["k"]), set("k")],
    ["a snapshot read and a concurrent write of the same key", 1, get(["k"], { snapshot: true }), set("k")],
    ["a read and a concurrent write of another key", 1, get(["k"]), set("l")],
    ["two blind writes of the same key", 1, Effect.void, set("elsewhere")],
    ["a range read and a concurrent insert into the range", 2, getRange(["r"]), set("r", 5)],
    ["a limited range read and a concurrent insert after its last row", 1, getRange(["k"], { limit: 1 }), set("k", 9)],
    [
      "a snapshot range read and a concurrent insert into the range",
      1,
      getRange(["r"], { snapshot: true }),
      set("r", 5)
    ],
    ["a read and a concurrent clear of a range that contains the key", 2, get(["k", 1]), clearRange(["k"])],
    ["two atomic additions to the same key", 1, add(["c"], 1), add(["c"], 1)],
    ["a read and a concurrent atomic addition to the same key", 2, get(["c"]), add(["c"], 1)]
  ]
  for (const [title, expected, read, other] of cases) {
    test(`${title} ${expected === 1 ? "do not conflict" : "conflict"}`, function*() {
      yield* Tenant.transact(Effect.forEach([1, 2], (n) => Transaction.set(["k", n], bytes(n))))
      assert.strictEqual(yield* countAttempts(read, other), expected)
    })
  }
  test("a transaction reads a consistent snapshot while other transactions commit", function*() {
    yield* Tenant.transact(Effect.all([Transaction.set(["a"], bytes(1)), Transaction.set(["b"], bytes(1))]))
    const hasRead = yield* Deferred.make<void>()
    const changed = yield* Deferred.make<void>()
    const fiber = yield* Effect.forkChild(Tenant.transact(Effect.gen(function*() {
      const a = yield* Transaction.get(["a"])
      yield* Deferred.succeed(hasRead, undefined)
      yield* Deferred.await(changed)
      return [a, yield* Transaction.get(["b"]), (yield* Transaction.getRange([])).length]
    })))
    yield* Deferred.await(hasRead)
    yield* Tenant.transact(Effect.all([
      Transaction.set(["a"], bytes(2)),
      Transaction.set(["b"], bytes(2)),
      Transaction.set(["c"], bytes(2))
    ]))
    yield* Deferred.succeed(changed, undefined)
    assert.deepStrictEqual(yield* Fiber.join(fiber), [bytes(1), bytes(1), 2])
  })
  test("write skew is prevented", function*() {
    const both = yield* Deferred.make<void>()
    let arrived = 0
    const body = (mine: string, theirs: string) =>
      Effect.gen(function*() {
        const other = yield* Transaction.get([theirs])
        arrived++
        if (arrived === 2) yield* Deferred.succeed(both, undefined)
        yield* Deferred.await(both)
        if (other === undefined) yield* Transaction.set([mine], bytes(1))
      })
    yield* Effect.all([Tenant.transact(body("x", "y")), Tenant.transact(body("y", "x"))], { concurrency: 2 })
    assert.strictEqual((yield* Tenant.transact(Transaction.getRange([]))).length, 1)
  })
})

export const versionstamps = group("versionstamps", (test) => {
  const stamped = (n: number) => Transaction.setVersionstampedKey(["log", Tuple.Versionstamp.incomplete(n)], bytes(n))
  test("versionstamped keys sort in commit order, and keep their order within one commit", function*() {
    yield* Tenant.transact(Effect.all([stamped(0), stamped(1)]))
    yield* Effect.all([Tenant.transact(stamped(2)), Tenant.transact(stamped(3))])
    const rows = yield* Tenant.transact(Transaction.getRange(["log"]))
    assert.deepStrictEqual(rows.map((row) => row.value[0]), [0, 1, 2, 3])
  })
  test("a transaction cannot read its own versionstamped keys and values", function*() {
    yield* assertFails("AccessedUnreadable", Tenant.transact(Effect.andThen(stamped(0), Transaction.getRange(["log"]))))
    const value = Transaction.setVersionstampedValue(["v"], [Tuple.Versionstamp.incomplete(0)])
    yield* assertFails("AccessedUnreadable", Tenant.transact(Effect.andThen(value, Transaction.get(["v"]))))
    assert.deepStrictEqual(yield* Tenant.transact(Transaction.getRange([])), [])
  })
  test("a transaction that wrote a versionstamped key can read the keys that sort before it", function*() {
    yield* Tenant.transact(stamped(4))
    const rows = yield* Tenant.transact(Effect.andThen(stamped(5), Transaction.getRange(["log"], { limit: 1 })))
    assert.deepStrictEqual(rows.map((row) => row.value[0]), [4])
  })
  test("a versionstamped value contains the versionstamp of its commit", function*() {
    yield* Tenant.transact(Effect.all([
      stamped(0),
      Transaction.setVersionstampedValue(["v"], [Tuple.Versionstamp.incomplete(0)])
    ]))
    const value = yield* Tenant.transact(Transaction.get(["v"]))
    const [row] = yield* Tenant.transact(Transaction.getRange(["log"]))
    assert.deepStrictEqual(Tuple.unpack(value!)[0], row!.key[1])
  })
})

export const watches = group("watches", (test) => {
  test("a watch fires when its key changes, and not earlier", function*() {
    yield* Tenant.transact(Transaction.set(["w"], bytes(1)))
    const watch = yield* Tenant.transact(Transaction.watch(["w"]))
    const fiber = yield* Effect.forkChild(watch.changed, { startImmediately: true })
    yield* Tenant.transact(Transaction.set(["other"], bytes(1)))
    assert.strictEqual(fiber.pollUnsafe(), undefined)
    yield* Tenant.transact(Transaction.set(["w"], bytes(2)))
    yield* Fiber.join(fiber)
  })
  test("a watch fires for a change that was committed between the read and the watch", function*() {
    const reading = yield* Deferred.make<void>()
    const changed = yield* Deferred.make<void>()
    const fiber = yield* Effect.forkChild(Tenant.transact(Effect.gen(function*() {
      yield* Transaction.get(["w"])
      yield* Deferred.succeed(reading, undefined)
      yield* Deferred.await(changed)
      return yield* Transaction.watch(["w"])
    })))
    yield* Deferred.await(reading)
    yield* Tenant.transact(Transaction.set(["w"], bytes(2)))
    yield* Deferred.succeed(changed, undefined)
    const watch = yield* Fiber.join(fiber)
    yield* watch.changed
  })
  test("a watch of a transaction that adds to its key fires for an add that the transaction did not see", function*() {
    const add = Transaction.add(["w"], 1)
    yield* Effect.replicateEffect(Tenant.transact(add), 2, { concurrency: 2 })
    for (const isSameGroup of [true, false]) {
      const [reading, changed] = [yield* Deferred.make<void>(), yield* Deferred.make<void>()]
      let attempts = 0
      const fiber = yield* Effect.forkChild(Tenant.transact(Effect.gen(function*() {
        attempts++
        yield* Transaction.get(["other"])
        yield* Effect.andThen(Deferred.succeed(reading, undefined), Deferred.await(changed))
        return yield* Effect.andThen(add, Transaction.watch(["w"]))
      })))
      yield* Deferred.await(reading)
      const adding = yield* Effect.forkChild(Tenant.transact(add), { startImmediately: true })
      if (!isSameGroup) yield* Fiber.join(adding)
      yield* Deferred.succeed(changed, undefined)
      const watch = yield* Fiber.join(fiber)
      yield* Fiber.join(adding)
      // On FoundationDB a watch adds a read conflict, so the transaction runs again and sees the add.
      if (attempts === 1) yield* watch.changed
    }
  })
})
