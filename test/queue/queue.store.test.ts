/** Tests the order and the atomicity of a queue. */
import { assert, describe } from "@effect/vitest"
import { Effect } from "effect"
import { DgenQueue, Tenant } from "effect-dgen"
import { FailureServer } from "../server/core/deadLetters/failureServer.ts"
import { inTenant, makeTests, otherTenantLayer } from "../server/support.ts"
import { pushRaw, takeRaw } from "../support/rawQueue.ts"
import { storeSuite } from "../support/storeSuite.ts"

const queue = FailureServer.queue({ tuid: ["queue"] })
const bytes = (...numbers: ReadonlyArray<number>) => numbers.map((number) => Uint8Array.of(number))
const push = (...numbers: ReadonlyArray<number>) => pushRaw(queue, bytes(...numbers))
const take = (limit: number) => Effect.map(takeRaw(queue, limit), (items) => items.map((item) => item.bytes[0]))
const length = Tenant.transact(DgenQueue.length(queue))

storeSuite((name, backend) => {
  const live = makeTests(backend, "queue")

  describe(`${name}: DgenQueue`, () => {
    live(
      "a queue returns each item once, in commit order and then push order",
      Effect.gen(function*() {
        yield* Tenant.transact(push(1, 2, 3))
        yield* Tenant.transact(Effect.andThen(push(4), push(5)))
        assert.strictEqual(yield* length, 5)
        assert.deepStrictEqual(yield* Tenant.transact(take(2)), [1, 2])
        assert.deepStrictEqual(yield* Tenant.transact(take(1_000)), [3, 4, 5])
        assert.deepStrictEqual(yield* Tenant.transact(take(1)), [])
        assert.strictEqual(yield* length, 0)
      })
    )
    live(
      "queue items have unique, increasing ids",
      Effect.gen(function*() {
        yield* Tenant.transact(push(1, 2))
        yield* Tenant.transact(push(3))
        const items = yield* Tenant.transact(takeRaw(queue, 3))
        const ids = items.map(({ id }) => id)
        assert.deepStrictEqual(ids, [...new Set(ids)].sort())
        assert.deepStrictEqual(items.map(({ attempts }) => attempts), [0, 0, 0])
      })
    )
    live(
      "concurrent consumers of a queue each receive different items",
      Effect.gen(function*() {
        const numbers = Array.from({ length: 60 }, (_, i) => i)
        yield* Tenant.transact(push(...numbers))
        const other = yield* otherTenantLayer
        const taken = yield* Effect.forEach(
          Array.from({ length: 20 }, (_, i) => i),
          (i) => i % 2 ? Tenant.transact(take(3)) : inTenant(other)(Tenant.transact(take(3))),
          { concurrency: "unbounded" }
        )
        assert.deepStrictEqual(taken.flat().sort((a, b) => a! - b!), numbers)
        assert.strictEqual(yield* length, 0)
      })
    )
    live(
      "a push and a take commit or roll back with their transaction",
      Effect.gen(function*() {
        yield* Tenant.transact(push(1))
        yield* Effect.flip(Tenant.transact(Effect.andThen(Effect.andThen(take(1), push(2)), Effect.fail("no"))))
        assert.deepStrictEqual(yield* Tenant.transact(Effect.andThen(push(3), take(1))), [1])
        assert.deepStrictEqual(yield* Tenant.transact(take(10)), [3])
      })
    )
    live.slow(
      "a queue stores items of any length intact",
      Effect.gen(function*() {
        const long = Uint8Array.from({ length: 3_000_000 }, (_, i) => i)
        const items = [new Uint8Array(0), Uint8Array.of(1), long, Uint8Array.of(2)]
        yield* Tenant.transact(pushRaw(queue, items))
        const taken = []
        for (let i = 0; i < items.length; i++) taken.push(...yield* Tenant.transact(takeRaw(queue, 1)))
        assert.isTrue(taken.every((item, i) => Buffer.compare(item.bytes, items[i]!) === 0))
        assert.strictEqual(taken.length, 4)
      })
    )
  })
})
