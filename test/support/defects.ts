import { assert } from "@effect/vitest"
import { Cause, Effect, Exit } from "effect"

/** Asserts that an effect dies, and fails with its defect. */
export const failWithDefect = <R>(effect: Effect.Effect<unknown, unknown, R>): Effect.Effect<never, any, R> =>
  Effect.flatMap(Effect.exit(effect), (exit) => {
    assert.isTrue(Exit.hasDies(exit) && !Exit.hasFails(exit), `expected a defect, not ${exit}`)
    return Effect.fail(Cause.squash((exit as Exit.Failure<unknown, unknown>).cause))
  })
