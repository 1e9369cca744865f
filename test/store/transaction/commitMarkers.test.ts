/** Tests the stored form of commit markers. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Stream } from "effect"
import { Admin, Backend, MemoryBackend, Tenant, Transaction, Tuple } from "effect-dgen"
import { processesPrefix } from "../../../src/internal/store/keys/layout.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"

const store = Layer.provide(
  Layer.effect(Backend.Backend, Effect.map(Backend.Backend, (memory) => ({ ...memory, commitCanBeUnknown: true }))),
  MemoryBackend.layer
)

it.effect("the consistency check accepts a process whose first commit marker was never created", () =>
  Effect.gen(function*() {
    const write = Tenant.transact(Effect.andThen(Effect.yieldNow, Transaction.add(["count"], 1)))
    yield* Effect.replicateEffect(write, 3, { concurrency: 3 })
    const clearCommitMarker = withAttempt((tx) => {
      const { begin, end } = Tuple.range([], processesPrefix(tx.prefix))
      return Effect.map(tx.getRange(begin, end, { limit: 1 }), ([first]) => tx.clear(first!.key))
    })
    // Another tenant layer clears the commit marker, because a transaction of this layer could write it again.
    yield* Effect.provide(Tenant.transact(clearCommitMarker), Layer.fresh(Tenant.layer(["markers"])))
    assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
  }).pipe(Effect.provide(Layer.provideMerge(Tenant.layer(["markers"]), store))))
