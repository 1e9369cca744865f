/**
 * Whether what runs is a pure callback of a transaction: a handler, an `init`, the function of an `update`. What takes
 * effect outside of its transaction is refused there, on every store and before it begins, whether the callback would
 * wait for it or not: it would happen again with each run.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"

/** Within a callback: what makes the defect of an operation that it must not use. */
export const HandlerGuard = Context.Reference<((operation: string) => unknown) | undefined>(
  "effect-dgen/transaction/HandlerGuard",
  { defaultValue: () => undefined }
)

/** An operation that is not for callbacks. */
export const forbidInHandler = <A, E, R>(operation: string, effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Effect.withFiber((fiber) => dieIfInHandler(fiber, operation) ?? effect)

/** What becomes of such an operation in a fiber that runs a callback; `undefined` in any other. */
export const dieIfInHandler = (
  fiber: Fiber.Fiber<unknown, unknown>,
  operation: string
): Effect.Effect<never> | undefined => {
  const makeDefect = fiber.getRef(HandlerGuard)
  return makeDefect && Effect.die(makeDefect(operation))
}
