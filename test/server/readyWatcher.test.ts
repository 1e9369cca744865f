/** Checks that a host misses no ready marker while its run queue is full, wherever its scan stopped. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Layer } from "effect"
import { MemoryBackend, Tenant, Tuple } from "effect-dgen"
import * as Counters from "../../src/internal/encoding/counters.ts"
import { ReadyWatcher } from "../../src/internal/server/host/readyWatcher.ts"
import { getIndexKeys, shardOf } from "../../src/internal/server/storage/readyIndex.ts"
import { CurrentTenant } from "../../src/internal/tenant/service.ts"
import { CurrentAttempt } from "../../src/internal/transaction/service.ts"
import { itVirtual } from "../support/itVirtual.ts"

const SHARD = 0

/** Tuids of one notification shard, in the order of their ready markers. */
const tuids = Array.from({ length: 20_000 }, (_, n): Tuple.Tuple => ["server", n])
  .filter((tuid) => shardOf(Tuple.pack(tuid)) === SHARD)

/** Number of offers that are accepted before the run queue is full. */
const CAPACITY = 300

/** Writes ready markers as another process would. */
const markReady = (readyTuids: ReadonlyArray<Tuple.Tuple>) =>
  Tenant.transact(Effect.map(CurrentAttempt, (tx) => {
    const shardPrefix = getIndexKeys(tx.prefix, "Counter").shardPrefix(SHARD)
    for (const tuid of readyTuids) tx.set(Tuple.pack([tuid], shardPrefix), Uint8Array.of(1))
  }))

describe("a host with a full run queue", () => {
  for (const when of ["before", "during"] as const) {
    itVirtual(
      `a host finds a ready marker before its scan position that was missed ${when} the next page`,
      () =>
        Effect.gen(function*() {
          const tenant = yield* CurrentTenant
          const [first, ...others] = tuids
          const offered = new Set<string>()
          const [full, all] = yield* Effect.all([Deferred.make<void>(), Deferred.make<void>()])
          let hasCapacity = false
          const watcher: ReadyWatcher = new ReadyWatcher({
            tenant,
            indexes: getIndexKeys(tenant.prefix, "Counter"),
            fireAlarms: () => Effect.void,
            offer: (tuid) => {
              if (!hasCapacity && offered.size === CAPACITY) {
                Deferred.doneUnsafe(full, Effect.void)
                return false
              }
              // Simulates a marker that finds the run queue full while the scan is reading later markers.
              if (when === "during" && hasCapacity && offered.size === CAPACITY) watcher.requestScan(SHARD)
              offered.add(JSON.stringify(tuid))
              if (offered.size === tuids.length) Deferred.doneUnsafe(all, Effect.void)
              return true
            }
          })
          yield* markReady(others)
          yield* Effect.forkScoped(watcher.listen)
          yield* Deferred.await(full)
          yield* markReady([first!])
          if (when === "before") watcher.requestScan(SHARD)
          hasCapacity = true
          watcher.wake()
          yield* Deferred.await(all)
          assert.strictEqual(offered.size, tuids.length)
        }).pipe(
          Effect.scoped,
          Effect.provide(Tenant.layer(["watcher"]).pipe(Layer.provideMerge(MemoryBackend.layer)))
        )
    )
  }
})

describe("a host's own notifications", () => {
  for (const [outcome, drops] of [["dropped", true], ["committed", false]] as const) {
    itVirtual(
      `a host receives another process's notification after its own notification was ${outcome}`,
      () =>
        Effect.gen(function*() {
          const tenant = yield* CurrentTenant
          const indexes = getIndexKeys(tenant.prefix, "Counter")
          const [first, second] = tuids
          const offered = new Map([first!, second!].map((tuid) => [JSON.stringify(tuid), Deferred.makeUnsafe<void>()]))
          const watcher = new ReadyWatcher({
            tenant,
            indexes,
            fireAlarms: () => Effect.void,
            offer: (tuid) => {
              Deferred.doneUnsafe(offered.get(JSON.stringify(tuid))!, Effect.void)
              return true
            }
          })
          const notify = Tenant.transact(
            Effect.map(CurrentAttempt, (tx) => tx.add(indexes.watchKey(SHARD), Counters.PLUS_ONE))
          )
          yield* Effect.andThen(markReady([first!]), notify)
          yield* Effect.forkScoped(watcher.listen)
          yield* Deferred.await(offered.get(JSON.stringify(first))!)
          const notification = watcher.beginNotification(SHARD)
          if (!drops) yield* notify
          notification.onPreCommitted()
          if (!drops) notification.onCommit()
          notification.onEnd()
          yield* Effect.andThen(markReady([second!]), notify)
          yield* Deferred.await(offered.get(JSON.stringify(second))!)
        }).pipe(
          Effect.scoped,
          Effect.provide(Tenant.layer(["watcher"]).pipe(Layer.provideMerge(MemoryBackend.layer)))
        )
    )
  }
})
