/** Declares tests in which admission behaves as it does on a live clock. */
import { it } from "@effect/vitest"
import { Clock, Effect, Latch, type Scope } from "effect"
import type { Backend } from "effect-dgen"
import { addEventLoop } from "../../../../src/internal/base/scheduling/scheduler.ts"
import { makeClock } from "../../../../src/internal/base/time/clock.ts"
import { commitWith, setting } from "../../../support/commits.ts"
import { memoryWithCommitHook } from "../../../support/driver.ts"
import { withVirtualTime } from "../../../support/virtualTime.ts"

/**
 * Runs in virtual time with a scheduler. While the latch is closed, the commits with "blocked" in a key wait. `compute` lets
 * time pass without firing a timer, as in a busy process.
 */
export const test = (
  title: string,
  body: (
    latch: Latch.Latch,
    compute: (millis: number) => void
  ) => Effect.gen.Return<void, unknown, Backend.Backend | Scope.Scope>
) =>
  it.live(title, () =>
    withVirtualTime(Effect.clockWith((virtual) => {
      let computedMillis = 0
      const now = () => virtual.currentTimeMillisUnsafe() + computedMillis
      const clock = makeClock(now, () => virtual.monotonicTimeNanosUnsafe(), (duration) => virtual.sleep(duration))
      const schedule = (task: () => void) => setImmediate(task)
      addEventLoop({
        clock,
        nowMillis: now,
        computeMillis: now,
        schedule,
        scheduleAfterDelay: schedule
      })
      const latch = Latch.makeUnsafe(true)
      let isBlocked: ReturnType<typeof commitWith> | undefined
      const backend = memoryWithCommitHook((request, commit) => {
        // Only a test that closes the latch must have a commit that waits for it.
        if (!latch.isOpen()) isBlocked ??= commitWith(setting("blocked"))
        return isBlocked?.(request) ? latch.whenOpen(commit) : Effect.delay(commit, 1)
      })
      return Effect.gen(() => body(latch, (millis) => computedMillis += millis)).pipe(
        Effect.ensuring(latch.open),
        Effect.scoped,
        Effect.provide(backend),
        Effect.provideService(Clock.Clock, clock)
      )
    })))
