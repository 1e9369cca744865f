/** What a shared watch saves a job's worker, compared with a subscription to the same key. */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Latch, Layer, Scope } from "effect"
import { Backend, MemoryBackend, Tenant, Tuple } from "effect-dgen"
import { LocalNotifier } from "../../../src/internal/backend/shared/localNotifier.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { runTransaction } from "../../../src/internal/store/transaction/retries/retryLoop.ts"
import { SharedWatch } from "../../../src/internal/store/watches/sharedWatch.ts"
import { sendSignal } from "../../../src/internal/store/watches/watch.ts"
import { idle } from "../../support/idle.ts"

const openTenant = (backend: Backend.Backend["Service"]) =>
  Layer.build(Tenant.layer(["shared watch"])).pipe(
    Effect.provideService(Backend.Backend, backend),
    Effect.map(Context.get(CurrentTenant))
  )

/** Starts a wait for a key that another process changes. The transactions of the waiting process begin only while `gate` is open. */
const startWait = Effect.gen(function*() {
  const backend = Context.get(yield* Layer.build(MemoryBackend.layer), Backend.Backend)
  const gate = Latch.makeUnsafe(true)
  const counts = { transactions: 0, wakeUps: 0 }
  const begin = Effect.tap(gate.whenOpen(backend.begin), () => Effect.sync(() => counts.transactions++))
  const writer = yield* openTenant(backend)
  const waiter = yield* openTenant({ ...backend, begin, notifier: new LocalNotifier() })
  const key = Tuple.pack(["signal"], waiter.userPrefix)
  const watch = new SharedWatch(waiter, yield* Scope.Scope, key)
  const observed = yield* runTransaction(waiter, watch.beginRead())
  yield* Effect.forkChild(Effect.map(watch.awaitChange(observed), () => counts.wakeUps++))
  yield* idle
  const change = Effect.andThen(runTransaction(writer, (tx) => Effect.sync(() => sendSignal(tx, key))), idle)
  return { change, counts, gate, key, waiter }
})

describe("a shared watch", () => {
  it.effect("a shared watch wakes its listener without a round trip, and a subscription after one", () =>
    Effect.gen(function*() {
      const { change, counts, gate, key, waiter } = yield* startWait
      let calls = 0
      waiter.keyWatcher.listen(key, () => calls++)
      yield* idle
      const history = [[counts.wakeUps, calls]]
      for (const step of [Effect.andThen(gate.close, change), Effect.andThen(gate.open, idle)]) {
        yield* step
        history.push([counts.wakeUps, calls])
      }
      assert.deepStrictEqual(history, [[0, 1], [1, 1], [1, 2]])
    }))

  it.effect("a shared watch makes no transactions for the changes during which nobody waits", () =>
    Effect.gen(function*() {
      const { change, counts } = yield* startWait
      yield* change
      const { transactions } = counts
      yield* Effect.replicateEffect(change, 20)
      assert.deepStrictEqual(counts, { transactions, wakeUps: 1 })
    }))
})
