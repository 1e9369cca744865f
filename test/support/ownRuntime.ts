import { Context, Effect, Fiber } from "effect"

/**
 * Runs an effect in a runtime of its own, which the guard of a transaction's body does not see. A body can thus let a
 * rival commit between two of its reads.
 */
export const inOwnRuntime = <A, E, R = never>(
  effect: Effect.Effect<A, E, R>,
  context: Context.Context<R> = Context.empty() as Context.Context<R>
): Effect.Effect<A, E> => Effect.suspend(() => Fiber.join(Effect.runForkWith(context)(effect)))
