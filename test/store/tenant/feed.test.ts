/** Tests what the stream of a feed delivers to a subscriber that is slower than the store. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Latch, Layer, Stream } from "effect"
import { MemoryBackend, Tenant } from "effect-dgen"
import * as Feed from "../../../src/internal/store/tenant/feed.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { notifySubscribers } from "../../../src/internal/store/watches/keyWatcher.ts"
import * as Tuple from "../../../src/Tuple.ts"
import { idle } from "../../support/idle.ts"

describe("the stream of a feed", () => {
  it.effect("delivers a small value while a large one is being loaded, and then the latest large one", () =>
    Effect.gen(function*() {
      const tenant = yield* CurrentTenant
      const [isLoading, mayFinish] = [yield* Latch.make(), yield* Latch.make(true)]
      const follow = Effect.fnUntraced(function*(size: number, work: Effect.Effect<unknown>) {
        const key = Tuple.pack([size], tenant.userPrefix)
        const next = yield* Stream.toPull(Feed.stream(tenant, {
          definition: {},
          key,
          loadSize: () => size,
          load: (_, bytes) => Effect.as(work, { version: String(bytes?.[0]), value: bytes?.[0] })
        }))
        yield* next
        const write = (value: number) =>
          Tenant.transact(
            withAttempt((tx) => Effect.sync(() => (tx.set(key, Uint8Array.of(value)), notifySubscribers(tx, key))))
          )
        return { next, write }
      })
      const large = yield* follow(2_000_000, Effect.andThen(isLoading.open, mayFinish.await))
      const small = yield* follow(10, Effect.void)
      yield* Effect.all([
        idle,
        mayFinish.close,
        isLoading.close,
        large.write(1),
        isLoading.await,
        large.write(2),
        small.write(3)
      ])
      assert.deepStrictEqual(yield* small.next, [3])
      yield* mayFinish.open
      yield* Effect.repeat(large.next, { until: ([value]) => value === 2 })
    }).pipe(Effect.provide(Tenant.layer(["feed"]).pipe(Layer.provide(MemoryBackend.layer)))))

  it.effect("does not repeat a value that has changed and returned since the subscriber took it", () =>
    Effect.gen(function*() {
      const tenant = yield* CurrentTenant
      const key = Tuple.pack(["value"], tenant.userPrefix)
      const stream = Feed.stream(tenant, {
        definition: {},
        key,
        load: (_, bytes) => Effect.succeed({ version: String(bytes?.[0]), value: bytes?.[0] })
      })
      const [slow, fast] = [yield* Stream.toPull(stream), yield* Stream.toPull(stream)]
      const write = (value: number | undefined) =>
        Effect.andThen(
          Tenant.transact(withAttempt((tx) =>
            Effect.sync(() => {
              if (value === undefined) tx.clear(key)
              else tx.set(key, Uint8Array.of(value))
              notifySubscribers(tx, key)
            })
          )),
          fast
        )
      assert.deepStrictEqual(yield* Effect.all([slow, fast]), [[undefined], [undefined]])
      yield* Effect.forEach([1, undefined], write)
      const next = yield* Effect.forkChild(slow, { startImmediately: true })
      yield* write(2)
      assert.deepStrictEqual(yield* Fiber.join(next), [2])
    }).pipe(Effect.provide(Tenant.layer(["feed"]).pipe(Layer.provide(MemoryBackend.layer)))))
})
