/**
 * Keeps a dashboard from showing its tenant to the requests of another. Suppose that each customer's layer contains the
 * same layer of a router with a dashboard. Effect builds that layer once, so every customer would see the first one's data.
 *
 * A request with another tenant is not always that mistake. An HTTP server passes its own tenant to every request, and can
 * have the dashboards of further tenants on purpose. So two kinds of tenant are accepted besides the dashboard's own: those
 * that have a dashboard on the same router, and those that were provided around the dashboard's.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type { HttpRouter } from "effect/http/HttpRouter"
import type * as Scope from "effect/Scope"
import { isSameTenant, refuseOtherTenant } from "../../store/tenant/otherTenant.ts"
import { CurrentTenant, OuterTenants, type Tenant, type TenantRuntime } from "../../store/tenant/service.ts"

/** The tenants of a router's dashboards. A prefixed router is a copy, so they are found by a method that the copy keeps. */
const tenantsOf = memoize((_method: HttpRouter["asHttpEffect"]) => new Set<TenantRuntime>())

const ADVICE = "provide the tenant of the HTTP server around the dashboard's layer, or only to the routes that use it"

/** Registers the current tenant's dashboard with its router. Returns a check that dies for a request of another tenant. */
export const makeTenantCheck = Effect.fnUntraced(function*(
  router: HttpRouter
): Effect.fn.Return<Effect.Effect<void>, never, Tenant | Scope.Scope> {
  const own = yield* CurrentTenant
  const outer = yield* OuterTenants
  const mounted = tenantsOf(router.asHttpEffect)
  mounted.add(own)
  yield* Effect.addFinalizer(() => Effect.sync(() => mounted.delete(own)))
  return Effect.withFiber(({ context }) => {
    const current = Context.getOrUndefined(context, CurrentTenant)
    const isAccepted = current === undefined || [...outer, ...mounted].some((tenant) => isSameTenant(tenant, current))
    return isAccepted ? Effect.void : refuseOtherTenant("Dashboard.layer", own, ADVICE)
  })
})
