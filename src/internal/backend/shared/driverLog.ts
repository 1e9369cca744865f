/**
 * Logging for drivers, whose callbacks and promises run outside any fiber. Entries go to the loggers of the context in
 * which the backend layer was built.
 */
import * as Effect from "effect/Effect"
import { logWarning } from "../../base/telemetry/logging.ts"

/** Minimum time in milliseconds between two warnings with the same text. */
const WARNING_INTERVAL_MILLIS = 60_000

export interface DriverLog {
  /**
   * Logs a warning, unless one with the same text was logged in the last minute. Anything that varies, such as an
   * error, belongs in `detail`.
   */
  readonly warn: (text: string, detail?: unknown) => void
}

/** Creates a log whose entries start with `source`. */
export const makeDriverLog = (source: string): Effect.Effect<DriverLog> =>
  Effect.map(Effect.context<never>(), (context) => {
    const warnedAtMillis = new Map<string, number>()
    return {
      warn: (text, detail) => {
        const nowMillis = performance.now()
        for (const [other, millis] of warnedAtMillis) {
          if (nowMillis - millis >= WARNING_INTERVAL_MILLIS) warnedAtMillis.delete(other)
        }
        if (warnedAtMillis.has(text)) return
        warnedAtMillis.set(text, nowMillis)
        Effect.runForkWith(context)(logWarning(`${source}: ${text}`, detail))
      }
    }
  })
