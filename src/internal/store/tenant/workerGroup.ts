/**
 * Lets the owner of a layer stop the layer's job and workflow workers together, before it closes the layer. A layer closes in
 * the order of its composition, so one worker could otherwise go on claiming jobs while another has its grace period, and a
 * host could stop under a job that calls it.
 *
 * Owner: whoever provides the group to the layer. A worker is a member until its scope closes.
 *
 * 1. A worker shuts down once. Its scope waits for a shutdown that the group has begun.
 * 2. A worker that joins a stopped group shuts down at once, as in a tenant that a request opens during the shutdown.
 * 3. The workers of durable actions are no members, because they stop with their host.
 */
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import { addScoped } from "../../base/runtime/addScoped.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"

export class WorkerGroup {
  readonly #shutdowns = new Set<Effect.Effect<void>>()
  #isStopped = false

  /** Like a finalizer, it is uninterruptible, because a worker cannot resume a shutdown. */
  readonly stop: Effect.Effect<void> = Effect.uninterruptible(Effect.suspend(() => {
    this.#isStopped = true
    return Effect.all([...this.#shutdowns], { concurrency: "unbounded", discard: true })
  }))

  join(shutdown: Effect.Effect<void>): Effect.Effect<void, never, Scope.Scope> {
    const stopIfLate = Effect.suspend(() => this.#isStopped ? Effect.uninterruptible(shutdown) : Effect.void)
    return Effect.andThen(addScoped(this.#shutdowns, shutdown), stopIfLate)
  }
}

export const CurrentWorkerGroup = optionalReference<WorkerGroup>("tenant/WorkerGroup")

/** Runs the `shutdown` of a worker or of an inner group when the scope closes, or earlier if the current group stops. */
export const addWorkerShutdown = Effect.fnUntraced(function*(
  shutdown: Effect.Effect<void>
): Effect.fn.Return<void, never, Scope.Scope> {
  const group = yield* CurrentWorkerGroup
  const once = yield* Effect.cached(Effect.provideContext(shutdown, yield* Effect.context<never>()))
  if (group !== undefined) yield* group.join(once)
  yield* Effect.addFinalizer(() => once)
})
