/** The one way for a test to poll for a condition. */
import { Clock, Effect } from "effect"
import { TestClock } from "effect/testing"
import { inspect } from "node:util"

/** The deadline counts pauses only, so neither a slow read nor a stalled machine uses it up. */
const DEADLINE_MILLIS = 90_000

const MAX_PAUSE_MILLIS = 50

/** A clock that only the test moves would never end the pause. */
const pause = (millis: number) =>
  Clock.clockWith((clock) => "withLive" in clock ? TestClock.withLive(Effect.sleep(millis)) : Effect.sleep(millis))

/** Repeats `read` until its value satisfies `condition`, and returns that value. Dies with the last value at the deadline. */
export const until = Effect.fnUntraced(function*<A, E, R>(
  read: Effect.Effect<A, E, R>,
  condition: (value: A) => boolean
) {
  for (let pausedMillis = 0;;) {
    const value = yield* read
    if (condition(value)) return value
    if (pausedMillis >= DEADLINE_MILLIS) {
      return yield* Effect.die(new Error(`Timed out waiting for ${condition}. Last value: ${inspect(value)}`))
    }
    const millis = Math.min(MAX_PAUSE_MILLIS, 1 + Math.floor(pausedMillis / 10))
    pausedMillis += millis
    yield* pause(millis)
  }
})

/** `until` for a condition on the test's own variables. */
export const untilTrue = (condition: () => boolean): Effect.Effect<void> => Effect.asVoid(until(Effect.void, condition))
