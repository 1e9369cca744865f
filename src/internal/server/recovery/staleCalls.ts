/**
 * Deletes the waiting markers left by crashed callers. A marker is stale when it is older than the maximum call timeout
 * plus the clock skew. Each sweep is one small transaction, and the next sweep deletes any remaining markers (rule R9).
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import { MAX_CALL_TIMEOUT_MILLIS } from "../../tenant/limits.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { ServerInstance } from "../dispatch/instance.ts"

/** Maximum assumed clock skew between the machines of one tenant, in milliseconds. */
const MAX_CLOCK_SKEW_MILLIS = 60 * 60_000

const MAX_MARKERS_PER_SWEEP = 500

/** Runs one sweep. Failures are ignored, because a later sweep does the same work. */
export const sweepStaleCalls = (server: ServerInstance): Effect.Effect<void> =>
  Effect.ignore(transact(
    server.tenant,
    Effect.flatMap(CurrentAttempt, (tx) => {
      const cutoffMillis = tx.timeMillis - MAX_CALL_TIMEOUT_MILLIS - MAX_CLOCK_SKEW_MILLIS
      const { begin } = Tuple.range([], server.keys.waiting)
      const end = Tuple.pack([Math.max(0, cutoffMillis)], server.keys.waiting)
      return Effect.map(tx.getRange(begin, end, { limit: MAX_MARKERS_PER_SWEEP, snapshot: true }), (rows) => {
        for (const row of rows) tx.clear(row.key)
      })
    })
  ))
