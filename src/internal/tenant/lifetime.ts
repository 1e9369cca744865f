/**
 * Hosts, workers and schedules do not outlive their tenant's layer, nor consumers their store. A program that provides the
 * store to a start alone, within a scope that goes on, would otherwise keep them trying a closed store for ever.
 */
import * as Effect from "effect/Effect"
import * as Scope from "effect/Scope"
import type { Backend } from "../../Backend.ts"

/** A scope that closes with the present one or with the tenant's layer, whichever is first. */
export const forkTenantScope = (tenant: { readonly scope: Scope.Scope }): Effect.Effect<Scope.Scope, never, Scope.Scope> =>
  Effect.flatMap(Scope.Scope, (parent) => {
    const scope = Scope.forkUnsafe(tenant.scope)
    return Effect.as(Scope.addFinalizerExit(parent, (exit) => Scope.close(scope, exit)), scope)
  })

/** Runs in such a scope. */
export const withTenantScope = <A, E, R>(
  tenant: { readonly scope: Scope.Scope },
  effect: Effect.Effect<A, E, R>
): Effect.Effect<A, E, R | Scope.Scope> => Effect.flatMap(forkTenantScope(tenant), (scope) => Scope.provide(effect, scope))

/** Whether a store is closed for good: a `Closed` alone can also be that of one transaction. */
export const isClosed = (backend: Backend["Service"]): Effect.Effect<boolean> =>
  Effect.match(backend.begin, {
    onFailure: ({ reason }) => reason._tag === "Closed",
    onSuccess: (driver) => {
      driver.close()
      return false
    }
  })
