/**
 * Cancellation of calls, for example on a timeout or when a handle stops. It works like a race but uses one fiber
 * instead of two, and a call that completes synchronously never subscribes to the signal.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"

/**
 * Subscribes to a cancellation event and returns a function that unsubscribes. When the event occurs, the signal calls
 * `cancel` with an effect that builds the error.
 */
export type CancelSignal<E> = (cancel: (error: Effect.Effect<E>) => void, context: Context.Context<never>) => () => void

/** Combines two signals into a signal that fires when either does. */
export const eitherSignal =
  <A, B>(first: CancelSignal<A>, second: CancelSignal<B>): CancelSignal<A | B> => (cancel, context) => {
    const unsubscribeFirst = first(cancel, context)
    const unsubscribeSecond = second(cancel, context)
    return () => {
      unsubscribeFirst()
      unsubscribeSecond()
    }
  }

/**
 * Runs an effect and interrupts it when `signal` fires. If the effect completes while the cancellation error is being
 * built, its result is used.
 */
export const withCancellation = <A, E, CancelError>(
  effect: Effect.Effect<A, E>,
  signal: CancelSignal<CancelError>
): Effect.Effect<A, E | CancelError> =>
  Effect.withFiber(({ context }) => {
    let pendingFiber: Fiber.Fiber<A, E> | undefined
    let unsubscribe: (() => void) | undefined
    const run = Effect.callback<A, E | CancelError>((resume) => {
      const fiber = Effect.runForkWith(context)(effect)
      const exit = fiber.pollUnsafe()
      if (exit !== undefined) return resume(exit)
      pendingFiber = fiber
      fiber.addObserver(resume)
      const exitOrFail = (error: CancelError): Effect.Effect<A, E | CancelError> =>
        fiber.pollUnsafe() ?? Effect.fail(error)
      unsubscribe = signal((error) => resume(Effect.flatMap(error, exitOrFail)), context)
    })
    return Effect.onExitPrimitive(run, () => {
      unsubscribe?.()
      return pendingFiber !== undefined && pendingFiber.pollUnsafe() === undefined
        ? Fiber.interrupt(pendingFiber)
        : undefined
    })
  })
