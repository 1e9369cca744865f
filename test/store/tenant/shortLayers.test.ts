/** Tests tenant layers that live for one request, as in a serverless function. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Backend, MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { Process, Records } from "../../../src/internal/store/keys/processTables.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { remoteTenant } from "../../support/remoteLink.ts"
import { withVirtualTime } from "../../support/virtualTime.ts"

it.live("a layer that closes after one write deletes the keys of crashed processes", () =>
  Effect.gen(function*() {
    const expired = { hostname: "", pid: 0, startedMillis: 0, renewedMillis: 0 }
    yield* Tenant.transact(withAttempt((tx) =>
      Effect.sync(() => {
        for (let id = 1; id <= 30; id++) Records.in(tx.prefix, [Uint8Array.of(id)]).set(tx, [], expired)
      })
    ))
    const write = Tenant.transact(Transaction.set(["key"], new Uint8Array(1)))
    yield* Effect.flatMap(remoteTenant, ({ context }) => Effect.provide(write, context)).pipe(
      Effect.scoped,
      Effect.updateService(Backend.Backend, (backend) => ({ ...backend, commitCanBeUnknown: true }))
    )
    const { items } = yield* Tenant.transact(withAttempt((tx) => Process.children(tx, [], { limit: 100 })))
    assert.lengthOf(items, 0)
  }).pipe(Effect.provide(Layer.provideMerge(Tenant.layer(["short"]), MemoryBackend.layer)), withVirtualTime))

it.live("a slow sweep does not use up the time in which a closing layer deletes its own keys", () =>
  Effect.gen(function*() {
    const store = yield* Backend.Backend
    const begin = Effect.map(store.begin, (driver): Backend.DriverTransaction => ({
      readVersion: driver.readVersion,
      get: (key) => driver.get(key),
      getRange: (begin, end, options) => Effect.delay(driver.getRange(begin, end, options), 1_200),
      commit: (request, onPreCommitted) => driver.commit(request, onPreCommitted),
      close: () => driver.close()
    }))
    yield* Tenant.transact(Transaction.set(["key"], new Uint8Array(1))).pipe(
      Effect.provide(Layer.fresh(Tenant.layer(["short"]))),
      Effect.provideService(Backend.Backend, { ...store, begin, commitCanBeUnknown: true })
    )
    const { items } = yield* Tenant.transact(withAttempt((tx) => Process.children(tx, [], { limit: 100 })))
    assert.lengthOf(items, 0)
  }).pipe(Effect.provide(Layer.provideMerge(Tenant.layer(["short"]), MemoryBackend.layer)), withVirtualTime))
