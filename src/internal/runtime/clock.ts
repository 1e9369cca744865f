/**
 * Monotonic time and wall-clock time. Durations, such as leases and timeouts, use monotonic time, which cannot be
 * adjusted. Due times use the wall clock, which can be adjusted. The wall clock also keeps running while the machine is
 * suspended, whereas timers stop.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"

/** Maximum time between two checks of the wall clock. It bounds how late a sleeper wakes after the clock jumps. */
const CLOCK_POLL_MILLIS = 60_000

/**
 * Monotonic time in whole milliseconds since an arbitrary origin. Timers have the same resolution, so a caller that
 * sleeps for a remaining duration always observes progress.
 */
export const monotonicTimeMillis: Effect.Effect<number> = Effect.map(
  Clock.monotonicTimeNanos,
  (nanos) => Number(nanos / 1_000_000n)
)

/**
 * Sleeps until the wall clock reaches `atMillis`. Returns early if the clock moves backwards, because the deadline may
 * then be wrong.
 */
export const sleepUntil = (atMillis: number): Effect.Effect<void> => sleepUntilLoop(atMillis, -Infinity)

const sleepUntilLoop = (atMillis: number, previousMillis: number): Effect.Effect<void> =>
  Effect.flatMap(Clock.currentTimeMillis, (now) =>
    now >= atMillis || now < previousMillis
      ? Effect.void
      : Effect.flatMap(
        Effect.sleep(Math.min(CLOCK_POLL_MILLIS, atMillis - now)),
        () => sleepUntilLoop(atMillis, now)
      ))
