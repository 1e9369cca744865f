/**
 * Takes away what callers that died have left under a server: keys of calls that nobody can wait for any more. A pass is
 * one small transaction; what it leaves, the next one takes (rule R9).
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import { MAX_CALL_TIMEOUT_MILLIS } from "../../tenant/limits.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { ServerInstance } from "../dispatch/instance.ts"

/** The clocks of the machines of one tenant differ by less. */
const MAX_CLOCK_SKEW_MILLIS = 60 * 60_000

const MAX_MARKERS_PER_SWEEP = 500

/** One pass over the calls that wait. A pass that fails is not worth a word: there will be another. */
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
