import { it } from "@effect/vitest"
import { Effect, type Scope } from "effect"
import { vi } from "vitest"

/**
 * Freezes `performance.now` until the scope closes, so that the driver does not expire versions on a slow machine.
 * Returns a function that advances the time.
 */
export const freezeTime = Effect.gen(function*() {
  let now = performance.now()
  yield* Effect.acquireRelease(
    Effect.sync(() => vi.spyOn(performance, "now").mockImplementation(() => now)),
    (spy) => Effect.sync(() => spy.mockRestore())
  )
  return (millis: number) => void (now += millis)
})

/** Like `it.live`, with `performance.now` frozen. */
export const itFrozen = (title: string, test: () => Effect.gen.Return<void, unknown, Scope.Scope>) =>
  it.live(title, () => Effect.scoped(Effect.andThen(freezeTime, Effect.gen(test))))
