/**
 * Ties hosts, started servers, workers and schedules to the lifetime of their tenant layer. An application can start one
 * of these components in a scope that outlives the store. Without this module, the component would retry against the
 * closed store forever.
 */
import * as Effect from "effect/Effect"
import * as Scope from "effect/Scope"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import type { TenantRuntime } from "./service.ts"

/** Creates a scope that closes when either the current scope or the tenant layer closes. */
export const forkTenantScope = Effect.fnUntraced(function*(tenant: { readonly scope: Scope.Scope }) {
  const parent = yield* Scope.Scope
  const scope = Scope.forkUnsafe(tenant.scope)
  yield* Scope.addFinalizerExit(parent, (exit) => Scope.close(scope, exit))
  return scope as Scope.Scope
})

/** Runs `effect` in a scope created by `forkTenantScope`. */
export const withTenantScope = <A, E, R>(
  tenant: { readonly scope: Scope.Scope },
  effect: Effect.Effect<A, E, R>
): Effect.Effect<A, E, R | Scope.Scope> =>
  Effect.flatMap(forkTenantScope(tenant), (scope) => Scope.provide(effect, scope))

/**
 * Adds a finalizer that runs with the current services. With `Scope.addFinalizer` it would have only those of the fiber
 * that closes the scope, which lacks a logger that the application has provided to a layer.
 */
export const addShutdown = (scope: Scope.Scope, shutdown: Effect.Effect<void>): Effect.Effect<void> =>
  Scope.provide(Effect.addFinalizer(() => shutdown), scope)

/** Starts a background component once per `key`, in the scope and with the services of the tenant layer. */
export type TenantStarter = (
  key: object,
  start: (tenant: TenantRuntime) => Effect.Effect<void, never, Scope.Scope>
) => void

/** The starter of the current transaction's tenant layer, for a transaction effect that needs background work. */
export const CurrentTenantStarter = optionalReference<TenantStarter>("tenant/Starter")

export const makeTenantStarter = (getTenant: () => TenantRuntime): TenantStarter => {
  const started = new WeakSet<object>()
  return (key, start) => {
    if (started.has(key)) return
    started.add(key)
    const tenant = getTenant()
    // The caller is in the middle of a transaction, so the component must not begin synchronously.
    const task = Effect.andThen(Effect.yieldNow, Scope.provide(start(tenant), tenant.scope))
    tenant.tasks.requestUnsafe(key, task, tenant.context)
  }
}

/**
 * Returns whether the tenant layer has stopped or its store is permanently closed. A `Closed` error of an operation is
 * not proof, because it can also mean that a single transaction has ended.
 */
export const isClosed = ({ backend, recovery }: TenantRuntime): Effect.Effect<boolean> =>
  recovery.isStopped ? Effect.succeed(true) : Effect.match(backend.begin, {
    onFailure: ({ reason }) => reason._tag === "Closed",
    onSuccess: (driver) => {
      driver.close()
      return false
    }
  })
