/** Supervision of background loops. A loop that fails is reported as an internal error and restarted. */
import * as Effect from "effect/Effect"
import { type InternalErrorSource, reportInternalError } from "../telemetry/defects.ts"

/** Delay before a restart, so that a loop that always fails immediately does not occupy a core. */
const RESTART_DELAY_MILLIS = 500

/** Runs `loop` and restarts it after every failure. Ends when the loop succeeds or the fiber is interrupted. */
export const keepRunning = <A, E, R>(
  source: InternalErrorSource,
  description: string,
  loop: Effect.Effect<A, E, R>
): Effect.Effect<A, never, R> =>
  Effect.catchCause(loop, (cause) =>
    Effect.andThen(
      reportInternalError(source, `${description} failed unexpectedly and will be restarted`, cause),
      Effect.andThen(Effect.sleep(RESTART_DELAY_MILLIS), keepRunning(source, description, loop))
    ))
