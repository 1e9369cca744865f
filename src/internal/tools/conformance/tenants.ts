/**
 * Conformance tests of size limits, and of creating, isolating and removing tenants. The author of a backend runs them
 * (`driver/Conformance.ts`) to check that it behaves like the built-in ones.
 */
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import * as Layer from "effect/Layer"
import assert from "node:assert/strict"
import * as Tenant from "../../../Tenant.ts"
import * as Transaction from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { assertFails, bytes, group, uniqueName } from "./harness.ts"

/** Increments a one-byte counter with a read and a write, and returns the new value. */
const increment = Effect.fnUntraced(function*(key: Tuple.Tuple) {
  const value = (yield* Transaction.get(key))?.[0] ?? 0
  yield* Transaction.set(key, bytes(value + 1))
  return value + 1
})

export const limits = group("limits and invalid input", (test) => {
  test("a key of 9,936 bytes is accepted, and one more byte fails with EntryTooLarge", function*() {
    // The tenant's user prefix takes one byte, and the encoding of a string takes two more.
    const key = (length: number) => ["k".repeat(length - 3)]
    yield* Tenant.transact(Transaction.set(key(9_936), bytes(1)))
    yield* assertFails("EntryTooLarge", Tenant.transact(Transaction.set(key(9_937), bytes(1))), /a key of/)
  })
  test("a value of 100,000 bytes is accepted, and one more byte fails with EntryTooLarge", function*() {
    yield* Tenant.transact(Transaction.set(["v"], new Uint8Array(100_000)))
    yield* assertFails("EntryTooLarge", Tenant.transact(Transaction.set(["v"], new Uint8Array(100_001))), /a value of/)
    assert.strictEqual((yield* Tenant.transact(Transaction.get(["v"])))?.length, 100_000)
  })
  test("a transaction over 10,000,000 bytes fails with TransactionTooLarge and writes nothing", function*() {
    const value = new Uint8Array(100_000)
    const many = Effect.forEach(Array.from({ length: 100 }, (_, i) => i), (i) => Transaction.set([i], value))
    yield* assertFails("TransactionTooLarge", Tenant.transact(many))
    assert.deepStrictEqual(yield* Tenant.transact(Transaction.getRange([])), [])
  })
  const keys = { "contains a lone surrogate": ["\ud800"], "contains an object": [{}], "is not an array": "key" }
  for (const [description, key] of Object.entries(keys)) {
    test(`a key that ${description} fails with InvalidArgument`, function*() {
      yield* assertFails("InvalidArgument", Tenant.transact(Transaction.set(key as any, bytes(1))))
    })
  }
  test("a value that is not a byte array fails with InvalidArgument", function*() {
    yield* assertFails("InvalidArgument", Tenant.transact(Transaction.set(["k"], "text" as any)))
  })
  test("a fiber that outlives its transaction cannot write", function*() {
    const late = yield* Deferred.make<void>()
    const fiber = yield* Tenant.transact(
      Effect.forkDetach(Effect.andThen(Deferred.await(late), Transaction.set(["late"], bytes(1))))
    )
    yield* Deferred.succeed(late, undefined)
    assert.ok(Exit.isFailure(yield* Fiber.await(fiber)))
    assert.deepStrictEqual(yield* Tenant.transact(Transaction.getRange([])), [])
  })
})

export const tenants = group("tenants", (test) => {
  const inTenant = <A, E>(path: ReadonlyArray<string>, effect: Effect.Effect<A, E, Tenant.Tenant>) =>
    Effect.provide(effect, Layer.fresh(Tenant.layer(path)))
  test("tenants are isolated even when nested, and removing a tenant removes its descendants", function*() {
    const root = yield* uniqueName
    for (const path of [[root], [root, "a"], [root, "b"]]) {
      yield* inTenant(path, Tenant.transact(increment(["n"])))
    }
    assert.deepStrictEqual(yield* inTenant([root, "a"], Tenant.transact(Transaction.get(["n"]))), bytes(1))
    assert.ok(yield* Tenant.remove([root, "a"]))
    assert.strictEqual(yield* Tenant.remove([root, "a"]), false)
    assert.strictEqual(yield* inTenant([root, "a"], Tenant.transact(Transaction.get(["n"]))), undefined)
    assert.deepStrictEqual(yield* inTenant([root, "b"], Tenant.transact(Transaction.get(["n"]))), bytes(1))
    assert.ok(yield* Tenant.remove([root]))
    assert.strictEqual(yield* inTenant([root, "b"], Tenant.transact(Transaction.get(["n"]))), undefined)
  })
  test("a layer whose tenant was removed fails with Closed, also if the tenant is created again", function*() {
    const { path } = yield* Tenant.Tenant
    const reader = yield* Layer.build(Layer.fresh(Tenant.layer(path)))
    const write = Tenant.transact(Transaction.set(["n"], bytes(9)))
    yield* Effect.all([write, Tenant.remove(path), inTenant(path, Effect.void)])
    yield* assertFails("Closed", write)
    yield* assertFails("Closed", Effect.provide(Tenant.transact(Transaction.get(["n"])), reader))
    assert.strictEqual(yield* inTenant(path, Tenant.transact(increment(["n"]))), 1)
  })
  test("a tenant path that is empty or contains an empty name fails with InvalidArgument", function*() {
    for (const path of [[], [""], ["a", ""]]) {
      yield* assertFails("InvalidArgument", inTenant(path, Effect.void))
    }
  })
  test("tenant layers with the same path on one backend layer see each other's commits", function*() {
    const incrementShared = inTenant([yield* uniqueName], Tenant.transact(increment(["shared"])))
    assert.strictEqual(yield* incrementShared, 1)
    assert.strictEqual(yield* incrementShared, 2)
  })
})
