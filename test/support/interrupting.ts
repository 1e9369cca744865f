import { Effect, Fiber, Scheduler } from "effect"

/**
 * Runs an effect again and again, interrupted one operation later each time, until it ends before that; `check` runs after each.
 * A busy fiber is made to yield between any two operations, and may be interrupted there.
 */
export const interruptedEverywhere = Effect.fnUntraced(function*<R>(
  effect: Effect.Effect<unknown, unknown, R>,
  check: (operations: number) => Effect.Effect<unknown, unknown, R>
) {
  const usual = yield* Scheduler.Scheduler
  for (let operations = 1;; operations++) {
    let left = operations
    const scheduler: Scheduler.Scheduler = {
      executionMode: usual.executionMode,
      makeDispatcher: () => usual.makeDispatcher(),
      shouldYield: () => {
        if (--left === 0) queueMicrotask(() => fiber.interruptUnsafe())
        return left === 0
      }
    }
    const fiber = yield* Effect.forkChild(Effect.provideService(effect, Scheduler.Scheduler, scheduler))
    const exit = yield* Fiber.await(fiber)
    if (left > 0) return yield* Effect.asVoid(exit)
    yield* check(operations)
  }
})
