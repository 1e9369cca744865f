import { Effect } from "effect"
import { vi } from "vitest"

/** Runs an effect as on an extremely slow machine: each real timer is due in the event loop's next iteration. */
export const onSlowMachine = <A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Effect.acquireUseRelease(
    Effect.sync(() => {
      const pending = new Set<unknown>()
      const { clearTimeout, setTimeout } = globalThis
      return [
        vi.spyOn(globalThis, "setTimeout").mockImplementation((run) => {
          const timer = setTimeout(() => {})
          pending.add(timer)
          setImmediate(() => pending.delete(timer) && run())
          return timer
        }),
        vi.spyOn(globalThis, "clearTimeout").mockImplementation((timer) => {
          pending.delete(timer)
          clearTimeout(timer)
        })
      ]
    }),
    () => effect,
    (spies) => Effect.sync(() => spies.forEach((spy) => spy.mockRestore()))
  )
