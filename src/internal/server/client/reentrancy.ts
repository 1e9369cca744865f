/**
 * Within what a fiber runs: a running server's own actions, locked handlers and transactions know whose they are. Who asks
 * for the server's end there does not wait for it, and who would wait for its queue there, while the queue waits for him,
 * is refused.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import * as References from "effect/References"
import { equalsBytes } from "../../../Tuple.ts"
import { guardContext } from "../../telemetry/userContext.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import { WouldDeadlock } from "../definition/errors.ts"
import { identityOf, type ServerKeys } from "../storage/layout.ts"

/** Which server. */
interface Place {
  readonly definition: { readonly name: string }
  readonly tenant: TenantRuntime
  readonly keys: ServerKeys
}

/** What a server runs. */
export interface Within {
  readonly place: Place
  /** Whether the server's queue waits for it. */
  readonly holdsQueue: boolean
  /** It has ended: what it left behind is nobody's any more. */
  isOver: boolean
}

/** Within what the current fiber runs, if a server runs it. */
export const RunsIn = Context.Reference<Within | undefined>("effect-dgen/server/RunsIn", {
  defaultValue: () => undefined
})

const isOf = (within: Within | undefined, { keys, tenant }: Place): within is Within =>
  within !== undefined && !within.isOver && within.place.tenant.backend === tenant.backend &&
  equalsBytes(within.place.keys.prefix, keys.prefix)

/** Whether the current fiber is run by a server. */
export const runsWithin = (place: Place): Effect.Effect<boolean> =>
  Effect.withFiber((fiber) => Effect.succeed(isOf(fiber.getRef(RunsIn), place)))

/** What a fiber is refused with that would wait for a queue which waits for it. */
export const deadlockIn = (
  fiber: Fiber.Fiber<unknown, unknown>,
  place: Place,
  tag: string
): WouldDeadlock | undefined => {
  const within = fiber.getRef(RunsIn)
  return isOf(within, place) && within.holdsQueue ? new WouldDeadlock({ ...identityOf(place), tag }) : undefined
}

/**
 * Runs what belongs to a server within it: its lines say whose they are, and whatever its users' loggers and tracers throw
 * is theirs alone.
 */
export const runningIn = <A, E>(within: Within, effect: Effect.Effect<A, E>): Effect.Effect<A, E> =>
  Effect.updateContext(effect, (context: Context.Context<never>) => contextIn(within, context))

/** The context of what runs so. */
export const contextIn = (within: Within, context: Context.Context<never>): Context.Context<never> => {
  const { server, tuid } = identityOf(within.place)
  const annotations = { ...Context.get(context, References.CurrentLogAnnotations), server, tuid }
  return Context.add(Context.add(guardContext(context), References.CurrentLogAnnotations, annotations), RunsIn, within)
}
