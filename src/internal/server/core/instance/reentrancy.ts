/**
 * Detects re-entrancy. A server's actions, locked handlers and transactions run with a context that identifies the
 * server. Inside them, stopping the server returns without waiting, and a queued call to the server fails with
 * `WouldDeadlock` if its queue is blocked on the calling code.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import * as References from "effect/References"
import { equalsBytes } from "../../../../Tuple.ts"
import { optionalReference } from "../../../base/runtime/optionalReference.ts"
import { guardContext } from "../../../base/telemetry/userContext.ts"
import { WouldDeadlock } from "../../definition/errors/errors.ts"
import { serverIdentity } from "../../storage/layout/layout.ts"
import type { ClientTarget } from "../../storage/layout/target.ts"

/** One execution of an action, a locked handler or a transaction on behalf of a server. */
export interface ServerExecution {
  readonly server: ClientTarget
  /** Whether the server's queue is blocked until this execution finishes. */
  readonly blocksQueue: boolean
  /** Set when the execution has finished. Fibers that outlive it no longer count as running inside the server. */
  isFinished: boolean
  /** Set for a host's turn. Frees the turn's slot when one of its side effects starts to wait. */
  readonly onWait?: (() => void) | undefined
  /** Set for an action on a host. Excludes the action from `maxActions` until the returned function is called. */
  readonly excludeFromLimit?: (() => () => void) | undefined
}

/** The server execution that the current fiber belongs to, if any. */
export const CurrentExecution = optionalReference<ServerExecution>("server/CurrentExecution")

const belongsTo = (
  execution: ServerExecution | undefined,
  { keys, tenant }: ClientTarget
): execution is ServerExecution => {
  if (execution === undefined || execution.isFinished) return false
  const { server } = execution
  return server.tenant.backend === tenant.backend && equalsBytes(server.keys.prefix, keys.prefix)
}

/** Returns whether the current fiber runs on behalf of the given server. */
export const isInsideServer = (location: ClientTarget): Effect.Effect<boolean> =>
  Effect.withFiber((fiber) => Effect.succeed(belongsTo(fiber.getRef(CurrentExecution), location)))

/**
 * Returns a `WouldDeadlock` error if the server's queue is blocked on `fiber`, so that a queued call could never
 * complete.
 */
export const detectDeadlock = (
  fiber: Fiber.Fiber<unknown, unknown>,
  location: ClientTarget,
  tag: string
): WouldDeadlock | undefined => {
  const execution = fiber.getRef(CurrentExecution)
  return belongsTo(execution, location) && execution.blocksQueue
    ? new WouldDeadlock({ ...serverIdentity(location), tag })
    : undefined
}

/**
 * Runs an effect as part of a server execution. Its log lines are annotated with the server's name and tuid, and
 * exceptions from the application's loggers and tracers are contained.
 */
export const withExecution = <A, E>(execution: ServerExecution, effect: Effect.Effect<A, E>): Effect.Effect<A, E> =>
  Effect.updateContext(effect, (context: Context.Context<never>) => executionContext(execution, context))

/** Returns the context in which `withExecution` runs its effect. */
export const executionContext = (
  execution: ServerExecution,
  context: Context.Context<never>
): Context.Context<never> => {
  const { server, tuid } = serverIdentity(execution.server)
  const annotations = { ...Context.get(context, References.CurrentLogAnnotations), server, tuid }
  const annotated = Context.add(guardContext(context), References.CurrentLogAnnotations, annotations)
  return Context.add(annotated, CurrentExecution, execution)
}
