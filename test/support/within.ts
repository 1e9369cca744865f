/** Assertions on virtual time, in which a test would otherwise pass however long the library waits. */
import { assert } from "@effect/vitest"
import { Clock, Effect } from "effect"
import { systemClock } from "../../src/internal/base/platform/effectInternals.ts"
import { hasRemoteWatches } from "./suiteTime.ts"

/** Runs an effect, and asserts that it succeeds in less than `millis` of virtual time. Real time depends on the machine. */
export const within = <A, E, R>(millis: number, effect: Effect.Effect<A, E, R>) =>
  Effect.map(
    Effect.all([Clock.currentTimeMillis, effect, Clock.currentTimeMillis, Clock.Clock]),
    ([before, value, after, clock]) => {
      if (hasRemoteWatches()) return value
      assert.isFalse(clock === systemClock, "a test that limits a wait must run in virtual time")
      assert.isBelow(after - before, millis, "the virtual milliseconds that were waited")
      return value
    }
  )

/** Asserts that an effect waits for no poll, lease or timeout. The limit leaves room for `until` and for a conflict. */
export const atOnce = <A, E, R>(effect: Effect.Effect<A, E, R>) => within(200, effect)
