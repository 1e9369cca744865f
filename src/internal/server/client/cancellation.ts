/**
 * Calls that something may cut short: a time limit, the end of a handle. Like a race, with one fiber and not two; and nobody
 * listens for a call that is answered before it has waited.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"

/** Calls `cut` with what makes the error when its time has come; what it returns ends the listening. */
export type Listen<E> = (cut: (error: Effect.Effect<E>) => void, context: Context.Context<never>) => () => void

/** Whichever of two comes first. */
export const either = <A, B>(first: Listen<A>, second: Listen<B>): Listen<A | B> => (cut, context) => {
  const stopFirst = first(cut, context)
  const stopSecond = second(cut, context)
  return () => {
    stopFirst()
    stopSecond()
  }
}

/** Runs an effect, which is interrupted when it is cut; an end that it comes to while the error is made wins. */
export const unlessCut = <A, E, Cut>(effect: Effect.Effect<A, E>, listen: Listen<Cut>): Effect.Effect<A, E | Cut> =>
  Effect.withFiber(({ context }) => {
    let running: Fiber.Fiber<A, E> | undefined
    let stopListening: (() => void) | undefined
    const run = Effect.callback<A, E | Cut>((resume) => {
      const fiber = Effect.runForkWith(context)(effect)
      const exit = fiber.pollUnsafe()
      if (exit !== undefined) return resume(exit)
      running = fiber
      fiber.addObserver(resume)
      const orEnd = (error: Cut): Effect.Effect<A, E | Cut> => fiber.pollUnsafe() ?? Effect.fail(error)
      stopListening = listen((error) => resume(Effect.flatMap(error, orEnd)), context)
    })
    return Effect.onExitPrimitive(run, () => {
      stopListening?.()
      return running !== undefined && running.pollUnsafe() === undefined ? Fiber.interrupt(running) : undefined
    })
  })
