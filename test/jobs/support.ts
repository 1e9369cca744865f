/** Shared fixtures and helpers of the job suites. */
import { it } from "@effect/vitest"
import { Clock, Effect, Exit, Layer, Logger, Option, Schema, Scope } from "effect"
import { type Backend, type BackendError, type Jobs, Tenant, Tuple } from "effect-dgen"
import * as Ranges from "../../src/internal/base/encoding/tuple/ranges.ts"
import { getModel } from "../../src/internal/jobs/definition/model.ts"
import * as Listing from "../../src/internal/jobs/operations/list.ts"
import { libraryPrefix, processesPrefix } from "../../src/internal/store/keys/layout.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { CurrentAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { tracked } from "../support/idle.ts"
import { setClock } from "../support/setClock.ts"
import { outlastingStore, withSuiteTime } from "../support/suiteTime.ts"
import { withManualTime } from "../support/virtualTime.ts"

export type BackendLayer = Layer.Layer<Backend.Backend, BackendError.BackendError>
type Services = Tenant.Tenant | Backend.Backend | Scope.Scope

export const Data = Schema.Struct({ url: Schema.String, done: Schema.Number })
export const data = (done: number) => ({ url: "a.png", done })

/** A lease that expires only if its heartbeats stop. */
export const SHORT_LEASE = outlastingStore(300)

export { setClock }

let paths = 0
const quiet = Logger.layer([])

/** Returns functions that declare tests. Each test runs in its own tenant. */
export const harness = (backend: BackendLayer) => {
  const run = (test: Effect.Effect<void, unknown, Services>) =>
    test.pipe(
      Effect.scoped,
      Effect.provide(Tenant.layer(["jobs", String(++paths)]).pipe(Layer.provideMerge(tracked(backend)))),
      Effect.provide(quiet)
    )
  const tagged =
    (tags: Array<string>) => (title: string, test: Effect.Effect<void, unknown, Services>, timeout?: number) =>
      it.live(title, () => withSuiteTime(run(test)), timeout === undefined ? { tags } : { tags, timeout })
  return {
    /** Declares a test on the suite's clock. `live.slow` and `live.nightly` give it that tag. */
    live: Object.assign(tagged([]), { slow: tagged(["slow"]), nightly: tagged(["nightly"]) }),
    /**
     * Declares a test with a manual clock. The clock is set to `startMillis` before any layer is built, so no timer
     * fires on the way there.
     */
    timed: (title: string, startMillis: number, test: Effect.Effect<void, unknown, Services>) =>
      it.live(title, () => withManualTime(startMillis)(run(test))),
    /** Like `timed`, but the test can also shift the wall clock without advancing monotonic time. */
    dated: (
      title: string,
      startMillis: number,
      test: (clock: { aheadMillis: number }) => Effect.Effect<void, unknown, Services>
    ) =>
      it.live(title, () =>
        Clock.clockWith((clock) => {
          const { set, offsetClock } = setClock(clock)
          return Effect.provideService(run(test(set)), Clock.Clock, offsetClock)
        }).pipe(withManualTime(startMillis)))
  }
}

export type Harness = ReturnType<typeof harness>

export { pass } from "../support/virtualTime.ts"

/** Simulates another process by running an effect in a fresh tenant layer with the same path. */
export const inOtherProcess = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.flatMap(CurrentTenant, ({ path }) => Effect.provide(effect, Layer.fresh(Tenant.layer(path))))

/** Builds a layer in a child scope, and returns an effect that closes that scope. */
export const openLayer = <E, R>(layer: Layer.Layer<never, E, R>) =>
  Effect.gen(function*() {
    const scope = yield* Effect.scope
    const layerScope = yield* Scope.fork(scope)
    yield* Layer.buildWithScope(layer, layerScope)
    return Scope.close(layerScope, Exit.void)
  })

/** Every row of the tenant, except per-process rows such as commit markers, and the buckets that subscriptions share. */
export const allKeys = Tenant.transact(
  Effect.flatMap(CurrentAttempt, (tx) => {
    const shared = [processesPrefix(tx.prefix), Tuple.pack(["w"], libraryPrefix(tx.prefix))]
    return Effect.map(
      // The prefix itself is the key of FoundationDB's format marker.
      tx.getRange(Ranges.descendants(tx.prefix).begin, Ranges.endOf(tx.prefix)),
      (rows) => rows.filter(({ key }) => !shared.some((prefix) => Ranges.inSubtree(key, prefix)))
    )
  })
)

/** Claims a job without waiting. Returns undefined if no job can be claimed. */
export const acceptNow = <A>(type: Jobs.JobType<A>) => Effect.map(type.accept({ timeout: 0 }), Option.getOrUndefined)

/** Removes the oldest dead jobs of a type in the current transaction, as the removal of dead durable actions does. */
export const removeOldestDead = <A>(type: Jobs.JobType<A>, options?: { readonly limit?: number }) =>
  Listing.removeOldestDead(getModel(type)!, options)

/** Removes the types from an object's methods, so that a test can pass invalid arguments. */
export const untyped = (
  value: object
): Record<string, (...args: ReadonlyArray<unknown>) => Effect.Effect<any, any, any>> => value as any
