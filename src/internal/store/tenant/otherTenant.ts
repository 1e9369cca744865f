/**
 * Refuses to use a service under another tenant than the one with which it was built.
 *
 * Effect builds a layer value only once. Suppose that an application provides the same layer of actions to the hosts of
 * two tenants. The actions keep the first tenant, so the second customer's action would read the first customer's data.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import type { Backend } from "../../../Backend.ts"
import { CurrentTenant, type Tenant, type TenantRuntime } from "./service.ts"

const storeOf = ({ notifier, storeIdentity }: Backend["Service"]): object => storeIdentity ?? notifier

const hasSamePath = (a: TenantRuntime, b: TenantRuntime): boolean =>
  a.path.length === b.path.length && a.path.every((name, index) => name === b.path[index])

export const isSameTenant = (a: TenantRuntime, b: TenantRuntime): boolean =>
  storeOf(a.backend) === storeOf(b.backend) && hasSamePath(a, b)

/**
 * Describes the mistake if a service that was built with `own` is used under `current`, and they are different tenants.
 * The text continues a sentence that begins with the name of the service.
 */
export const describeOtherTenant = (
  own: TenantRuntime | undefined,
  current: TenantRuntime | undefined,
  secondTenantAdvice: string
): string | undefined => {
  if (own === current || own === undefined || current === undefined || isSameTenant(own, current)) return undefined
  const isSameStore = storeOf(own.backend) === storeOf(current.backend)
  return `was built with the tenant ${JSON.stringify(own.path)}, but is used under the tenant ` +
    `${JSON.stringify(current.path)}${isSameStore ? "" : " of another store"}. Effect builds a layer only once, so ` +
    "build each tenant's whole layer with Tenant.makeMap or inside Layer.fresh. " +
    `To use a second tenant on purpose, ${secondTenantAdvice}`
}

/** Returns a check that dies if the fiber has another tenant than `own` under one of the `keys`. It passes without a tenant. */
export const refuseOtherTenant = (
  subject: string,
  own: TenantRuntime,
  secondTenantAdvice: string,
  keys: ReadonlyArray<Context.Key<any, TenantRuntime>> = [CurrentTenant]
): Effect.Effect<void> =>
  Effect.withFiber(({ context }) => {
    for (const key of keys) {
      const problem = describeOtherTenant(own, Context.getOrUndefined(context, key), secondTenantAdvice)
      if (problem !== undefined) return Effect.die(new Error(`${subject} ${problem}`))
    }
    return Effect.void
  })

const FirstTenant = Context.Service<"effect-dgen/FirstTenant", TenantRuntime>("effect-dgen/FirstTenant")

/**
 * Makes a layer of background work die if two tenants share it. It would otherwise run only in the first, and the second's
 * jobs or timers would silently wait. Effect builds `FirstTenant` once, like the layer, but runs `Layer.tap` at each use.
 * Nothing can notice that the layer is part of a larger one that they share, because Effect does not enter that again.
 */
export const forOneTenant = <A, E, R>(subject: string, layer: Layer.Layer<A, E, R>): Layer.Layer<A, E, R | Tenant> => {
  const check = (built: Context.Context<"effect-dgen/FirstTenant">) =>
    refuseOtherTenant(subject, Context.get(built, FirstTenant), "wrap this layer in Layer.fresh")
  return Layer.flatMap(Layer.tap(Layer.effect(FirstTenant, CurrentTenant), check), () => layer)
}
