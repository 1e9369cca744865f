import { Effect } from "effect"
import { vi } from "vitest"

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

/**
 * Disables the fallback polls that are scheduled during the scope. If a waiter resumes, the notification must have
 * arrived, however long it took.
 */
export const withoutFallbackTimers = withoutTimersFrom(FALLBACK_MILLIS)
