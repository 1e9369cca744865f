/** Runs the operations of promise clients in one tenant of a `Tenant.makeMap`. */
// This module turns effects of any type into promises.
// @effect-diagnostics anyUnknownInErrorContext:off
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Stream from "effect/Stream"
import type { TenantMap } from "../../store/lifecycle/tenantMap.ts"
import type { Bridge } from "./bridge.ts"

/** Each operation looks the tenant up, so the bridge stays usable if the tenant is created later, or again. */
export const bridgeToTenant = (bridge: Bridge, key: Context.Key<any, TenantMap<any, unknown>>, id: string): Bridge => {
  const tenant = Layer.unwrap(Effect.map(key, (tenants) => tenants.get(id)))
  return {
    ...bridge,
    run: (effect, options) => bridge.run(Effect.provide(effect, tenant), options),
    iterate: (stream, options) => bridge.iterate(Stream.provide(stream, tenant), options),
    start: (layer, options) => bridge.start(Layer.provide(layer, tenant), options)
  }
}
