/** What the tests of races share. The library adds the same read conflicts on every store, so they run on memory. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Logger, type Scope, Stream } from "effect"
import { Admin, type Backend, MemoryBackend, Tenant, type Transaction } from "effect-dgen"
import type { StoreTimeline } from "../../src/internal/backend/shared/timeline.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import type { Attempt } from "../../src/internal/store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { withDriver, write } from "./driver.ts"
import { itVirtual } from "./itVirtual.ts"

const layer = Tenant.layer(["races"]).pipe(Layer.provideMerge([MemoryBackend.layer, Logger.layer([])]))

export const assertConsistent = Effect.map(
  Stream.runCollect(Admin.tenants.check()),
  (findings) => assert.deepStrictEqual(findings.map(({ problem }) => problem), [])
)

/** Declares a test in virtual time that ends with the consistency check. */
export const race = (
  title: string,
  body: () => Effect.gen.Return<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>,
  hungAfter?: `${number} minutes`
) =>
  itVirtual(
    title,
    () => Effect.andThen(Effect.gen(body), assertConsistent).pipe(Effect.scoped, Effect.provide(layer)),
    hungAfter
  )

/** Runs one transaction of the library's background work, at the moment that the test chooses. */
export const backgroundStep = <A, E>(step: (tx: Attempt) => Effect.Effect<A, E, Transaction.Transaction>) =>
  Tenant.transact(withAttempt(step))

/** Copies the rows of the tenant. `restore` puts them back and starts a new epoch, as a driver does after a restore. */
export const backUp = Effect.gen(function*() {
  const { backend, prefix } = yield* CurrentTenant
  const [begin, end] = [prefix, Uint8Array.of(...prefix, 0xff)]
  const rows = yield* withDriver(backend, (driver) => driver.getRange(begin, end, { limit: Infinity, reverse: false }))
  const putBack = write(
    backend,
    { op: "clearRange", begin, end },
    ...rows.map((row) => ({ op: "set" as const, ...row }))
  )
  return { restore: Effect.map(putBack, () => (backend.timeline as StoreTimeline).advance()) }
})
