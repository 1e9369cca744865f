/** Polling for tests. Every test that polls for a condition uses this module. */
import { Clock, Effect } from "effect"
import { setTimeout } from "node:timers/promises"
import { inspect } from "node:util"

/** Polling deadline, in milliseconds. Only delays count, so a slow read or a stalled machine does not use it up. */
const DEADLINE_MILLIS = 90_000

const MAX_DELAY_MILLIS = 50

/** On a test clock, a sleep would never end. The delay then uses a native timer that `withoutTimersFrom` does not disable. */
const delay = (millis: number) =>
  Clock.clockWith((clock) => "withLive" in clock ? Effect.promise(() => setTimeout(millis)) : Effect.sleep(millis))

/** Repeats `read` until its value satisfies `condition`, and returns that value. Dies with the last value at the deadline. */
export const until = Effect.fnUntraced(function*<A, E, R>(
  read: Effect.Effect<A, E, R>,
  condition: (value: A) => boolean
) {
  for (let waitedMillis = 0;;) {
    const value = yield* read
    if (condition(value)) return value
    if (waitedMillis >= DEADLINE_MILLIS) {
      return yield* Effect.die(new Error(`Timed out waiting for ${condition}. Last value: ${inspect(value)}`))
    }
    const millis = Math.min(MAX_DELAY_MILLIS, 1 + Math.floor(waitedMillis / 10))
    waitedMillis += millis
    yield* delay(millis)
  }
})

/** `until` for a condition on the test's own variables. */
export const untilTrue = (condition: () => boolean): Effect.Effect<void> => Effect.asVoid(until(Effect.void, condition))
