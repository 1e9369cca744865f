import { Effect } from "effect"
import { vi } from "vitest"
import { CHECK_INTERVAL_MILLIS } from "../../src/internal/backend/postgres/notifications/watches.ts"

/** Shortest delay, in milliseconds, after which the library polls in case a notification was lost. */
const FALLBACK_MILLIS = 30_000

const NEVER_MILLIS = 2 ** 31 - 1

/** Disables the native timers of at least `minMillis` that are scheduled during the scope. */
export const withoutTimersFrom = (minMillis: number) =>
  Effect.acquireRelease(
    Effect.sync(() => {
      const schedule = globalThis.setTimeout
      return vi.spyOn(globalThis, "setTimeout").mockImplementation((run, millis = 0, ...args) =>
        schedule(run, millis >= minMillis ? NEVER_MILLIS : millis, ...args)
      )
    }),
    (spy) => Effect.sync(() => spy.mockRestore())
  )

/** Disables the periodic checks of the PostgreSQL layers that arm their first watch during the scope. */
export const withoutListenerChecks = Effect.acquireRelease(
  Effect.sync(() => {
    const schedule = globalThis.setInterval
    return vi.spyOn(globalThis, "setInterval").mockImplementation((run, millis, ...args) =>
      schedule(run, millis === CHECK_INTERVAL_MILLIS ? NEVER_MILLIS : millis, ...args)
    )
  }),
  (spy) => Effect.sync(() => spy.mockRestore())
)

/**
 * Disables the fallback polls that are scheduled during the scope. If a waiter resumes, the notification must have
 * arrived, however long it took.
 */
export const withoutFallbackTimers = Effect.andThen(withoutTimersFrom(FALLBACK_MILLIS), withoutListenerChecks)
