/**
 * Logging for drivers, whose callbacks and promises run outside any fiber. Entries go to the loggers of the context in
 * which the backend layer was built.
 */
import * as Effect from "effect/Effect"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { logDistinctWarning } from "../../base/telemetry/logging.ts"

export interface DriverLog {
  /**
   * Logs a warning, or counts it if it repeats an earlier one. Anything that varies, such as an
   * error, belongs in `detail`.
   */
  readonly warn: (text: string, detail?: unknown) => void
}

/** Creates a log whose entries start with `source`. */
export const makeDriverLog = (source: string): Effect.Effect<DriverLog> =>
  Effect.map(Effect.context<never>(), (context) => ({
    warn: (text, detail) => {
      const line = `${source}: ${text}`
      runForkClean(context)(logDistinctWarning(line, detail, { firstEntries: 1 }))
    }
  }))
