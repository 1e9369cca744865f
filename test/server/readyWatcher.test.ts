/** What a host hears of while it has no room: nothing is forgotten, wherever the look at the entries was. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Layer } from "effect"
import { MemoryBackend, Tenant, Tuple } from "effect-dgen"
import * as Counters from "../../src/internal/encoding/counters.ts"
import { ReadyWatcher } from "../../src/internal/server/host/readyWatcher.ts"
import { shardOf, getIndexKeys } from "../../src/internal/server/storage/readyIndex.ts"
import { CurrentTenant } from "../../src/internal/tenant/service.ts"
import { CurrentAttempt } from "../../src/internal/transaction/service.ts"
import { itVirtual } from "../support/itVirtual.ts"

const BELL = 0

/** Servers of one bell, in the order of their entries. */
const tuids = Array.from({ length: 20_000 }, (_, n): Tuple.Tuple => ["server", n])
  .filter((tuid) => shardOf(Tuple.pack(tuid)) === BELL)

/** Offers that find room before there is none. */
const ROOM = 300

/** Writes the entries of servers, as somebody in another process. */
const enter = (entered: ReadonlyArray<Tuple.Tuple>) =>
  Tenant.transact(Effect.map(CurrentAttempt, (tx) => {
    const entries = getIndexKeys(tx.prefix, "Hive").shardPrefix(BELL)
    for (const tuid of entered) tx.set(Tuple.pack([tuid], entries), Uint8Array.of(1))
  }))

describe("a host without room", () => {
  for (const when of ["before", "during"] as const) {
    itVirtual(
      `hears of an entry in front of where its look stopped, that was missed ${when} the next page`,
      () =>
        Effect.gen(function*() {
          const tenant = yield* CurrentTenant
          const [first, ...others] = tuids
          const heard = new Set<string>()
          const [full, all] = yield* Effect.all([Deferred.make<void>(), Deferred.make<void>()])
          let hasRoom = false
          const bells: ReadyWatcher = new ReadyWatcher({
            tenant,
            indexes: getIndexKeys(tenant.prefix, "Hive"),
            fireAlarms: () => Effect.void,
            offer: (tuid) => {
              if (!hasRoom && heard.size === ROOM) {
                Deferred.doneUnsafe(full, Effect.void)
                return false
              }
              // it is made, and finds no room, while the page is at others
              if (when === "during" && hasRoom && heard.size === ROOM) bells.requestScan(BELL)
              heard.add(JSON.stringify(tuid))
              if (heard.size === tuids.length) Deferred.doneUnsafe(all, Effect.void)
              return true
            }
          })
          yield* enter(others)
          yield* Effect.forkScoped(bells.listen)
          yield* Deferred.await(full)
          yield* enter([first!])
          if (when === "before") bells.requestScan(BELL)
          hasRoom = true
          bells.wake()
          yield* Deferred.await(all)
          assert.strictEqual(heard.size, tuids.length)
        }).pipe(
          Effect.scoped,
          Effect.provide(Tenant.layer(["bells"]).pipe(Layer.provideMerge(MemoryBackend.layer)))
        )
    )
  }
})

describe("a host whose own ring was seen and dropped, because another process was faster", () => {
  for (const [what, drops] of [["dropped", true], ["kept", false]] as const) {
    itVirtual(`hears of the ring of another after one that was ${what}`, () =>
      Effect.gen(function*() {
        const tenant = yield* CurrentTenant
        const indexes = getIndexKeys(tenant.prefix, "Hive")
        const [first, second] = tuids
        const heard = new Map([first!, second!].map((tuid) => [JSON.stringify(tuid), Deferred.makeUnsafe<void>()]))
        const bells = new ReadyWatcher({
          tenant,
          indexes,
          fireAlarms: () => Effect.void,
          offer: (tuid) => {
            Deferred.doneUnsafe(heard.get(JSON.stringify(tuid))!, Effect.void)
            return true
          }
        })
        const rings = Tenant.transact(
          Effect.map(CurrentAttempt, (tx) => tx.add(indexes.watchKey(BELL), Counters.PLUS_ONE))
        )
        yield* Effect.andThen(enter([first!]), rings)
        yield* Effect.forkScoped(bells.listen)
        yield* Deferred.await(heard.get(JSON.stringify(first))!)
        const own = bells.beginNotification(BELL)
        if (!drops) yield* rings
        own.onPreCommitted()
        if (!drops) own.onCommit()
        own.onEnd()
        yield* Effect.andThen(enter([second!]), rings)
        yield* Deferred.await(heard.get(JSON.stringify(second))!)
      }).pipe(
        Effect.scoped,
        Effect.provide(Tenant.layer(["bells"]).pipe(Layer.provideMerge(MemoryBackend.layer)))
      ))
  }
})
