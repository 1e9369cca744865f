/**
 * Monotonic time and wall-clock time. Durations, such as leases and timeouts, use monotonic time, which cannot be
 * adjusted. Due times use the wall clock, which can be adjusted. The wall clock also keeps running while the machine is
 * suspended, whereas timers stop.
 */
import * as Clock from "effect/Clock"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import { systemClock } from "./effectInternals.ts"

/** Maximum time between two checks of the wall clock. It bounds how late a sleeper wakes after the clock jumps. */
export const WALL_CLOCK_POLL_MILLIS = 60_000

/**
 * Monotonic time in whole milliseconds since an arbitrary origin. Timers have the same resolution, so a caller that
 * sleeps for a remaining duration always observes progress.
 */
export const monotonicMillis = (clock: Clock.Clock): number => Number(clock.monotonicTimeNanosUnsafe() / 1_000_000n)

/** `monotonicMillis` of the fiber's clock. */
export const monotonicTimeMillis: Effect.Effect<number> = Clock.clockWith((clock) =>
  Effect.succeed(monotonicMillis(clock))
)

/** Monotonic time in fractional milliseconds, for measuring short durations. */
export const preciseMonotonicMillis = (clock: Clock.Clock): number =>
  Number(clock.monotonicTimeNanosUnsafe()) / 1_000_000

/**
 * Measures for how long this process has seen a stored value unchanged. A timeout that is based on it does not depend
 * on the clocks of other processes.
 */
export class ChangeTimer {
  #value: string | number | undefined
  #sinceMillis = 0

  /** Records that `value` was read at the monotonic time `nowMillis`, and returns when it was first read. */
  unchangedSince(value: string | number, nowMillis: number): number {
    if (value !== this.#value) this.#sinceMillis = nowMillis
    this.#value = value
    return this.#sinceMillis
  }
}

/** Sleeps for `millis` of the fiber's clock or of real time, so that it also ends while a test clock stands still. */
export const sleepAtMostRealTime = (millis: number): Effect.Effect<void> =>
  Clock.clockWith((clock) => {
    const duration = Duration.millis(millis)
    return clock === systemClock
      ? clock.sleep(duration)
      : Effect.raceFirst(clock.sleep(duration), systemClock.sleep(duration))
  })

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
        Effect.sleep(Math.min(WALL_CLOCK_POLL_MILLIS, atMillis - now)),
        () => sleepUntilLoop(atMillis, now)
      ))
