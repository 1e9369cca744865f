/**
 * Monotonic time and wall-clock time. Durations, such as leases and timeouts, use monotonic time, which cannot be
 * adjusted. Due times use the wall clock, which can be adjusted. The wall clock also keeps running while the machine is
 * suspended, whereas timers stop.
 */
import * as Clock from "effect/Clock"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import { systemClock } from "../platform/effectInternals.ts"
import { getTestTime } from "./testTime.ts"

/** Maximum time between two checks of the wall clock. It bounds how late a sleeper wakes after the clock jumps. */
export const WALL_CLOCK_POLL_MILLIS = 60_000

/**
 * Limits a sleep towards a due time, so that the sleeper checks the time again after `maxMillis`. The sleepers of a
 * `TestClock` wake at their due time however the clock is set, so they need no limit.
 */
export const capSleep = (clock: Clock.Clock, millis: number, maxMillis = WALL_CLOCK_POLL_MILLIS): number =>
  millis <= maxMillis || getTestTime(clock) !== undefined ? millis : maxMillis

/** Sleeps towards a due time. Under a `TestClock`, the sleep ends exactly at that time. */
export const sleepTowards = (clock: Clock.Clock, millis: number): Effect.Effect<void> => {
  const testTime = getTestTime(clock)
  return testTime === undefined || Number.isInteger(clock.currentTimeMillisUnsafe())
    ? clock.sleep(Duration.millis(millis))
    : testTime.sleepFromFraction(millis)
}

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

/** Builds a clock from functions that read it. */
export const makeClock = (
  millis: () => number,
  monotonicNanos: () => bigint,
  sleep: Clock.Clock["sleep"]
): Clock.Clock => {
  const nanos = () => BigInt(Math.floor(millis())) * 1_000_000n
  return {
    currentTimeMillisUnsafe: millis,
    currentTimeMillis: Effect.sync(millis),
    currentTimeNanosUnsafe: nanos,
    currentTimeNanos: Effect.sync(nanos),
    monotonicTimeNanosUnsafe: monotonicNanos,
    monotonicTimeNanos: Effect.sync(monotonicNanos),
    sleep
  }
}

/** The mark is a property, so a wrapper that copies a clock keeps it. */
const VIRTUAL = Symbol.for("effect-dgen/virtualClock")

/** Marks a clock that jumps to its next timer whenever all fibers wait, so that no wait needs a limit in real time. */
export const asVirtual = (clock: Clock.Clock): Clock.Clock => Object.assign(clock, { [VIRTUAL]: true })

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

/**
 * Returns whether an effect completes within `millis` of the fiber's clock. The wait also ends after `realMillis` of
 * real time, in case that clock is a test clock that stands still. A virtual clock never does, and real time would make
 * its runs depend on the machine's speed.
 */
export const completesWithin = (
  effect: Effect.Effect<unknown>,
  millis: number,
  realMillis = millis
): Effect.Effect<boolean> =>
  Clock.clockWith((clock) => {
    const sleep = clock.sleep(Duration.millis(millis))
    const timeout = clock === systemClock || VIRTUAL in clock
      ? sleep
      : Effect.raceFirst(sleep, systemClock.sleep(Duration.millis(realMillis)))
    return Effect.raceFirst(Effect.as(effect, true), Effect.as(timeout, false))
  })

/** Backs off after contention. A test does not expect to advance its `TestClock` for that, so real time also ends the sleep. */
export const sleepAfterContention = (millis: number): Effect.Effect<unknown> =>
  Clock.clockWith((clock): Effect.Effect<unknown> =>
    getTestTime(clock) === undefined ? clock.sleep(Duration.millis(millis)) : completesWithin(Effect.never, millis)
  )

/**
 * Sleeps until the wall clock reaches `atMillis`. Returns early if the clock moves backwards, because the deadline may
 * then be wrong.
 */
export const sleepUntil = (atMillis: number): Effect.Effect<void> => sleepUntilLoop(atMillis, -Infinity)

const sleepUntilLoop = (atMillis: number, previousMillis: number): Effect.Effect<void> =>
  Clock.clockWith((clock) => {
    const now = clock.currentTimeMillisUnsafe()
    return now >= atMillis || now < previousMillis
      ? Effect.void
      : Effect.flatMap(sleepTowards(clock, capSleep(clock, atMillis - now)), () => sleepUntilLoop(atMillis, now))
  })
