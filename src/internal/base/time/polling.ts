/**
 * Delays of polls. A poll looks for events that come without a notification: a crashed process, a lost watch or an
 * adjusted wall clock. Such events take real time, and none passes when a test advances a `TestClock`. A poll can then
 * find only what a transaction of the test has written, so polls are _dormant_ from their first run after a write
 * until the next write (`docs/decisions/0037-loops-and-runtime.md`). Otherwise a test that advances its clock by a
 * month would run every poll of that month. On any other clock, these functions are plain delays.
 */
import * as Clock from "effect/Clock"
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { EXACT_RESOLUTION, setSharedTimeout } from "./sharedTimers.ts"
import { getTestTime } from "./testTime.ts"

/** Returns whether polls are dormant. They continue for `lingerMillis` after a write. */
export const arePollsDormant = (clock: Clock.Clock, lingerMillis: number): boolean =>
  getTestTime(clock)?.hasWrittenWithin(lingerMillis) === false

/** Completes at once, unless polls are dormant. */
export const awaitPollsActive: Effect.Effect<void> = Clock.clockWith((clock) =>
  Effect.callback((resume) => {
    if (!arePollsDormant(clock, 0)) return resume(Effect.void)
    return Effect.sync(getTestTime(clock)!.onNextWrite(() => resume(Effect.void)))
  })
)

/** Sleeps until the next poll. */
export const sleepBeforePoll = (millis: number): Effect.Effect<void> =>
  Effect.andThen(awaitPollsActive, Effect.sleep(millis))

/** Like `setSharedTimeout`, for polls that are dormant: the delay starts at the next write. */
export const setTimeoutAfterWrite = (
  clock: Clock.Clock,
  context: Context.Context<never>,
  delayMillis: number,
  callback: () => void
): () => void => {
  let cancel = getTestTime(clock)!.onNextWrite(() => {
    cancel = setSharedTimeout(clock, context, delayMillis, EXACT_RESOLUTION, callback)
  })
  return () => cancel()
}
