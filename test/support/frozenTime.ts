import { it } from "@effect/vitest"
import { Effect, type Scope } from "effect"
import { vi } from "vitest"

/** The driver's clock stands until the scope ends, so that it forgets no version on a slow machine. Succeeds with what moves it. */
export const freezeTime = Effect.gen(function*() {
  let now = performance.now()
  yield* Effect.acquireRelease(
    Effect.sync(() => vi.spyOn(performance, "now").mockImplementation(() => now)),
    (spy) => Effect.sync(() => spy.mockRestore())
  )
  return (millis: number) => void (now += millis)
})

/** A test under that clock. */
export const itFrozen = (title: string, test: () => Effect.gen.Return<void, unknown, Scope.Scope>) =>
  it.live(title, () => Effect.scoped(Effect.andThen(freezeTime, Effect.gen(test))))
