/** Tests the operations of `DgenQueue`: push, consume, watch and delete. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Fiber } from "effect"
import { DgenQueue, Tenant } from "effect-dgen"
import { FailureServer } from "../server/core/deadLetters/failureServer.ts"
import { inTenant, makeTests, otherTenantLayer, scan } from "../server/support.ts"
import { storeSuite } from "../support/storeSuite.ts"

const queue = FailureServer.queue({ tuid: ["queue"] })
const bytes = (...numbers: ReadonlyArray<number>) => numbers.map((number) => Uint8Array.of(number))
const push = (...numbers: ReadonlyArray<number>) => DgenQueue.pushAll(queue, bytes(...numbers))
const take = (limit: number) =>
  Effect.map(DgenQueue.consume(queue, limit), (items) => items.map((item) => item.bytes[0]))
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
        const items = yield* Tenant.transact(DgenQueue.consume(queue, 3))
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
      "consume returns copies of the items, so mutating them does not affect the queue",
      Effect.gen(function*() {
        const pushed = [Uint8Array.of(1, 2), new Uint8Array(100).fill(3)]
        yield* Tenant.transact(DgenQueue.pushAll(queue, pushed))
        const mutateAndFail = Effect.flatMap(DgenQueue.consume(queue, 2), (items) => {
          for (const { bytes } of items) bytes.fill(9)
          return Effect.fail("no")
        })
        assert.strictEqual(yield* Effect.flip(Tenant.transact(mutateAndFail)), "no")
        const items = yield* Tenant.transact(DgenQueue.consume(queue, 2))
        assert.deepStrictEqual(items.map((item) => item.bytes), pushed)
        assert.deepStrictEqual(items.map((item) => item.bytes.buffer.byteLength), [2, 100])
      })
    )
    live(
      "pushAll stores the actual bytes of an item whose length property is spoofed",
      Effect.gen(function*() {
        const spoofed = Object.defineProperty(Uint8Array.of(1, 2), "length", { value: 500 })
        yield* Tenant.transact(DgenQueue.pushAll(queue, [spoofed]))
        const [item] = yield* Tenant.transact(DgenQueue.consume(queue, 1))
        assert.deepStrictEqual(item!.bytes, Uint8Array.of(1, 2))
      })
    )
    live(
      "consume and pushAll commit or roll back with their transaction",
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
        yield* Tenant.transact(DgenQueue.pushAll(queue, items))
        const taken = []
        for (let i = 0; i < items.length; i++) taken.push(...yield* Tenant.transact(DgenQueue.consume(queue, 1)))
        assert.isTrue(taken.every((item, i) => Buffer.compare(item.bytes, items[i]!) === 0))
        assert.strictEqual(taken.length, 4)
      })
    )
    live(
      "watchPush fires when an item is pushed",
      Effect.gen(function*() {
        const watch = yield* Tenant.transact(DgenQueue.watchPush(queue))
        const changed = yield* Effect.forkChild(watch.changed, { startImmediately: true })
        assert.isUndefined(changed.pollUnsafe())
        yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(Tenant.transact(push(1))))
        assert.deepStrictEqual(yield* Fiber.await(changed), Exit.void)
      })
    )
    live(
      "deleting a queue removes all its keys",
      Effect.gen(function*() {
        yield* Tenant.transact(push(1, 2))
        yield* Tenant.transact(take(1))
        yield* Tenant.transact(DgenQueue.deleteQueue(queue))
        assert.deepStrictEqual(yield* scan(["queue"]), [])
        assert.strictEqual(yield* length, 0)
        yield* Tenant.transact(push(3))
        assert.deepStrictEqual(yield* Tenant.transact(take(10)), [3])
      })
    )
    live(
      "consume rejects an invalid limit",
      Effect.gen(function*() {
        yield* Tenant.transact(push(1))
        for (const limit of [0, -1, 1.5, 1_001, NaN, Infinity, "1" as any]) {
          const error = yield* Effect.flip(Tenant.transact(take(limit)))
          assert.strictEqual(error.reason._tag, "InvalidArgument")
        }
        assert.strictEqual(yield* length, 1)
      })
    )
  })
})
