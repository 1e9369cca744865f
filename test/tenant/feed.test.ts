/** Tests what the stream of a feed delivers to a subscriber that is slower than the store. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Stream } from "effect"
import { MemoryBackend, Tenant } from "effect-dgen"
import * as Feed from "../../src/internal/tenant/feed.ts"
import { notifySubscribers } from "../../src/internal/tenant/keyWatcher.ts"
import { CurrentTenant } from "../../src/internal/tenant/service.ts"
import { withAttempt } from "../../src/internal/transaction/service.ts"
import * as Tuple from "../../src/Tuple.ts"

describe("the stream of a feed", () => {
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
