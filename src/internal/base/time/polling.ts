/**
 * Delays of polls. A poll looks for events that come without a notification: a crashed process, a lost watch or an
 * adjusted wall clock. Such events take real time, and none passes when a test advances a `TestClock`. A poll can then
 * find only what a transaction has written, so it is _dormant_ until a write concerns it
 * (`docs/decisions/0037-loops-and-runtime.md`). Otherwise a test that advances its clock by a month would run every poll
 * of that month. On any other clock, these functions are plain delays.
 *
 * What the test writes concerns every poll, because a test can write anything. Background work, such as a timer or a
 * job, notifies the loops that must react to it. Its writes therefore concern only a poll that takes the place of such
 * a notification, and that names the keys with a `Concern`. Otherwise each tick of one timer would run the polls of all
 * hosts and workers.
 */
import * as Clock from "effect/Clock"
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { EXACT_RESOLUTION, setSharedTimeout } from "./sharedTimers.ts"
import { type Concern, getTestTime } from "./testTime.ts"

/** Returns whether a poll is dormant. It continues for `lingerMillis` after a write. */
export const isPollDormant = (clock: Clock.Clock, concern: Concern, lingerMillis: number): boolean =>
  getTestTime(clock)?.hasWrittenWithin(concern, lingerMillis) === false

/** Resumes all polls, as a write of the test does. */
export const resumePolls = (clock: Clock.Clock): void => getTestTime(clock)?.recordWrite(() => true)

/** Completes at once, unless the poll is dormant. */
export const awaitPollActive = (concern: Concern): Effect.Effect<void> =>
  Clock.clockWith((clock) =>
    Effect.callback((resume) => {
      if (!isPollDormant(clock, concern, 0)) return resume(Effect.void)
      return Effect.sync(getTestTime(clock)!.onNextWrite(concern, () => resume(Effect.void)))
    })
  )

/** Sleeps until the next poll. */
export const sleepBeforePoll = (millis: number, concern: Concern): Effect.Effect<void> =>
  Effect.andThen(awaitPollActive(concern), Effect.sleep(millis))

/** Like `setSharedTimeout`, for a poll that is dormant: the delay starts at the next write that concerns it. */
export const setTimeoutAfterWrite = (
  clock: Clock.Clock,
  context: Context.Context<never>,
  concern: Concern,
  delayMillis: number,
  callback: () => void
): () => void => {
  let cancel = getTestTime(clock)!.onNextWrite(concern, () => {
    cancel = setSharedTimeout(clock, context, delayMillis, EXACT_RESOLUTION, callback)
  })
  return () => cancel()
}
