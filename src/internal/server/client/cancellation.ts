/**
 * Calls that something may cut short: a time limit, the end of a handle. Like a race, with one fiber and not two; and nobody
 * listens for a call that is answered before it has waited.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"

/** Calls `cut` with what makes the error when its time has come; what it returns ends the listening. */
export type CancelSignal<E> = (cancel: (error: Effect.Effect<E>) => void, context: Context.Context<never>) => () => void

/** Whichever of two comes first. */
export const eitherSignal = <A, B>(first: CancelSignal<A>, second: CancelSignal<B>): CancelSignal<A | B> => (cancel, context) => {
  const unsubscribeFirst = first(cancel, context)
  const unsubscribeSecond = second(cancel, context)
  return () => {
    unsubscribeFirst()
    unsubscribeSecond()
  }
}

/** Runs an effect, which is interrupted when it is cut; an end that it comes to while the error is made wins. */
export const withCancellation = <A, E, CancelError>(effect: Effect.Effect<A, E>, signal: CancelSignal<CancelError>): Effect.Effect<A, E | CancelError> =>
  Effect.withFiber(({ context }) => {
    let pendingFiber: Fiber.Fiber<A, E> | undefined
    let unsubscribe: (() => void) | undefined
    const run = Effect.callback<A, E | CancelError>((resume) => {
      const fiber = Effect.runForkWith(context)(effect)
      const exit = fiber.pollUnsafe()
      if (exit !== undefined) return resume(exit)
      pendingFiber = fiber
      fiber.addObserver(resume)
      const exitOrFail = (error: CancelError): Effect.Effect<A, E | CancelError> => fiber.pollUnsafe() ?? Effect.fail(error)
      unsubscribe = signal((error) => resume(Effect.flatMap(error, exitOrFail)), context)
    })
    return Effect.onExitPrimitive(run, () => {
      unsubscribe?.()
      return pendingFiber !== undefined && pendingFiber.pollUnsafe() === undefined ? Fiber.interrupt(pendingFiber) : undefined
    })
  })
