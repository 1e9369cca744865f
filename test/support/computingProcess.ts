/** A process with time slices in virtual time, for tests of code that blocks the event loop. */
import { type Clock, Duration, Effect } from "effect"
import { addEventLoop } from "../../src/internal/base/scheduling/scheduler.ts"
import { makeClock } from "../../src/internal/base/time/clock.ts"

/** Returns a clock that `compute` advances. As in Node.js, the timers that are then due fire in the next iteration. */
export const makeProcess = (virtual: Clock.Clock, computeMillis = 200) => {
  const stalls = { totalMillis: 0, currentMillis: 0, longestMillis: 0 }
  const now = () => virtual.currentTimeMillisUnsafe() + stalls.totalMillis
  const timers = new Map<() => void, number>()
  const clock = makeClock(now, () => BigInt(now()) * 1_000_000n, (duration) =>
    Effect.raceFirst(
      virtual.sleep(duration),
      Effect.callback<void>((resume) => {
        const fire = () => resume(Effect.void)
        timers.set(fire, now() + Duration.toMillis(duration))
        return Effect.sync(() => timers.delete(fire))
      })
    ))
  const fireTimers = () => {
    stalls.currentMillis = 0
    for (const [fire] of [...timers].filter(([, atMillis]) => atMillis <= now())) {
      timers.delete(fire)
      fire()
    }
  }
  const compute = () => {
    if (stalls.currentMillis === 0) setImmediate(fireTimers)
    stalls.totalMillis += computeMillis
    stalls.currentMillis += computeMillis
    stalls.longestMillis = Math.max(stalls.longestMillis, stalls.currentMillis)
  }
  const schedule = (task: () => void) => setImmediate(task)
  addEventLoop({
    clock,
    nowMillis: now,
    computeMillis: now,
    schedule,
    scheduleAfterDelay: schedule
  })
  return { clock, compute, stalls }
}
