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
import { serverIdentity, type ServerKeys } from "../storage/layout.ts"

/** Which server. */
interface ServerLocation {
  readonly definition: { readonly name: string }
  readonly tenant: TenantRuntime
  readonly keys: ServerKeys
}

/** What a server runs. */
export interface ServerExecution {
  readonly server: ServerLocation
  /** Whether the server's queue waits for it. */
  readonly blocksQueue: boolean
  /** It has ended: what it left behind is nobody's any more. */
  isFinished: boolean
}

/** Within what the current fiber runs, if a server runs it. */
export const CurrentExecution = Context.Reference<ServerExecution | undefined>("effect-dgen/server/RunsIn", {
  defaultValue: () => undefined
})

const belongsTo = (execution: ServerExecution | undefined, { keys, tenant }: ServerLocation): execution is ServerExecution =>
  execution !== undefined && !execution.isFinished && execution.server.tenant.backend === tenant.backend &&
  equalsBytes(execution.server.keys.prefix, keys.prefix)

/** Whether the current fiber is run by a server. */
export const isInsideServer = (location: ServerLocation): Effect.Effect<boolean> =>
  Effect.withFiber((fiber) => Effect.succeed(belongsTo(fiber.getRef(CurrentExecution), location)))

/** What a fiber is refused with that would wait for a queue which waits for it. */
export const detectDeadlock = (
  fiber: Fiber.Fiber<unknown, unknown>,
  location: ServerLocation,
  tag: string
): WouldDeadlock | undefined => {
  const execution = fiber.getRef(CurrentExecution)
  return belongsTo(execution, location) && execution.blocksQueue ? new WouldDeadlock({ ...serverIdentity(location), tag }) : undefined
}

/**
 * Runs what belongs to a server within it: its lines say whose they are, and whatever its users' loggers and tracers throw
 * is theirs alone.
 */
export const withExecution = <A, E>(execution: ServerExecution, effect: Effect.Effect<A, E>): Effect.Effect<A, E> =>
  Effect.updateContext(effect, (context: Context.Context<never>) => executionContext(execution, context))

/** The context of what runs so. */
export const executionContext = (execution: ServerExecution, context: Context.Context<never>): Context.Context<never> => {
  const { server, tuid } = serverIdentity(execution.server)
  const annotations = { ...Context.get(context, References.CurrentLogAnnotations), server, tuid }
  return Context.add(Context.add(guardContext(context), References.CurrentLogAnnotations, annotations), CurrentExecution, execution)
}
