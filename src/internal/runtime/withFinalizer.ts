/**
 * Steps that take something, which must be given back. A busy fiber yields between any two operations and may be interrupted there:
 * also between a step and the effect that it returns, whose finalizer then never runs. So the finalizer is there before the step.
 */
import * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"

type Finalizer = (exit: Exit.Exit<unknown, unknown>) => Effect.Effect<void> | undefined

/** Like `Effect.withFiber`; what the step hands to `atEnd` runs however its effect ends, even if that never begins. */
export const withFinalizer = <A, E, R>(
  acquire: (setFinalizer: (finalizer: Finalizer) => void, fiber: Fiber.Fiber<unknown, unknown>) => Effect.Effect<A, E, R>
): Effect.Effect<A, E, R> =>
  Effect.suspend(() => {
    let finalizer: Finalizer | undefined
    const run = Effect.withFiber((fiber) => acquire((release) => finalizer = release, fiber))
    return Effect.onExitPrimitive(run, (exit) => finalizer?.(exit))
  })
