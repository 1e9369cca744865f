/**
 * Lets the owner of a layer stop the layer's job and workflow workers together, before it closes the layer. A layer closes in
 * the order of its composition, so one worker could otherwise go on claiming jobs while another has its grace period, and a
 * host could stop under a job that calls it.
 *
 * Owner: whoever provides the group to the layer. A worker is a member until its scope closes.
 *
 * 1. A worker shuts down once. Its scope waits for a shutdown that the group has begun.
 * 2. The workers of durable actions are no members, because they stop with their host.
 */
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import { addScoped } from "../../base/runtime/addScoped.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"

/** The shutdowns of the members. */
export type WorkerGroup = Set<Effect.Effect<void>>

export const CurrentWorkerGroup = optionalReference<WorkerGroup>("tenant/WorkerGroup")

/** Runs a worker's `shutdown` when the scope closes, or earlier if its group stops. */
export const addWorkerShutdown = Effect.fnUntraced(function*(
  shutdown: Effect.Effect<void>
): Effect.fn.Return<void, never, Scope.Scope> {
  const group = yield* CurrentWorkerGroup
  const once = yield* Effect.cached(Effect.provideContext(shutdown, yield* Effect.context<never>()))
  if (group !== undefined) yield* addScoped(group, once)
  yield* Effect.addFinalizer(() => once)
})

export const stopWorkers = (group: WorkerGroup): Effect.Effect<void> =>
  Effect.suspend(() => Effect.all([...group], { concurrency: "unbounded", discard: true }))
