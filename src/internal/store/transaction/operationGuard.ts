/**
 * Rejects side effects in pure callbacks: handlers, `init` and the function passed to `update`. These run inside a
 * transaction, so a side effect would be repeated on every attempt. The operation is rejected before it starts, on
 * every store, whether or not the callback awaits it.
 */
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import { optionalReference } from "../../base/runtime/optionalReference.ts"

/** Set while a pure callback runs. Its value creates the defect for a forbidden operation. */
export const OperationGuard = optionalReference<(operation: string) => unknown>("transaction/OperationGuard")

/** Wraps an operation so that it dies when it is used in a pure callback. */
export const guardOperation = <A, E, R>(operation: string, effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Effect.withFiber((fiber) => dieIfInHandler(fiber, operation) ?? effect)

/** Returns an effect that dies if `fiber` is running a pure callback, and `undefined` otherwise. */
export const dieIfInHandler = (
  fiber: Fiber.Fiber<unknown, unknown>,
  operation: string
): Effect.Effect<never> | undefined => {
  const makeDefect = fiber.getRef(OperationGuard)
  return makeDefect && Effect.die(makeDefect(operation))
}
