import { Effect, Fiber, Scheduler } from "effect"

/**
 * Runs an effect repeatedly and interrupts it one operation later each time, until it completes before the
 * interruption. `check` runs after each interrupted run. This models a busy fiber, which can yield and be interrupted
 * between any two operations.
 */
export const interruptAtEveryStep = Effect.fnUntraced(function*<R>(
  effect: Effect.Effect<unknown, unknown, R>,
  check: (operations: number) => Effect.Effect<unknown, unknown, R>
) {
  const baseScheduler = yield* Scheduler.Scheduler
  for (let operations = 1;; operations++) {
    let remaining = operations
    const scheduler: Scheduler.Scheduler = {
      executionMode: baseScheduler.executionMode,
      makeDispatcher: () => baseScheduler.makeDispatcher(),
      shouldYield: () => {
        if (--remaining === 0) queueMicrotask(() => fiber.interruptUnsafe())
        return remaining === 0
      }
    }
    const fiber = yield* Effect.forkChild(Effect.provideService(effect, Scheduler.Scheduler, scheduler))
    const exit = yield* Fiber.await(fiber)
    if (remaining > 0) return yield* Effect.asVoid(exit)
    yield* check(operations)
  }
})
