import { Clock, Effect } from "effect"
import { makeClock } from "../../src/internal/base/time/clock.ts"

/**
 * Wraps a clock so that its wall time can be shifted while its monotonic time is unaffected. This models a manual clock
 * change or a suspended machine. `resolutionNanos` makes the monotonic time coarser.
 */
export const setClock = (clock: Clock.Clock, set = { aheadMillis: 0 }, resolutionNanos = 1n) => ({
  set,
  // The spread keeps the methods of a test clock.
  offsetClock: {
    ...clock,
    ...makeClock(
      () => clock.currentTimeMillisUnsafe() + set.aheadMillis,
      () => clock.monotonicTimeNanosUnsafe() / resolutionNanos * resolutionNanos,
      (duration) => clock.sleep(duration)
    )
  }
})

/** Wraps the current clock as an application might: one second ahead, and with the given monotonic resolution. */
export const offsetClock = (resolutionNanos?: bigint): Effect.Effect<Clock.Clock> =>
  Effect.map(Clock.Clock, (clock) => setClock(clock, { aheadMillis: 1_000 }, resolutionNanos).offsetClock)

/** Runs a program with a wall clock that is ahead by the current value of `offset.aheadMillis`. */
export const withClockOffset = <A, E, R>(offset: { aheadMillis: number }, program: Effect.Effect<A, E, R>) =>
  Effect.flatMap(
    Clock.Clock,
    (clock) => Effect.provideService(program, Clock.Clock, setClock(clock, offset).offsetClock)
  )
