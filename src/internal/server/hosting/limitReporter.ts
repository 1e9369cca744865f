/**
 * Counts and logs that a host has reached `maxLocked` or `maxActions`, so that an operator can see why messages wait.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { getServerMetrics, record } from "../definition/telemetry/metrics.ts"

/**
 * Minimum time between two warnings about the same limit. A saturated host reaches its limit with every message. Leaving the repeats
 * to `logWarning` would cost each of them a fiber and a fingerprint, for a count that the metric already has.
 */
const WARNING_INTERVAL_MILLIS = 60_000

const CONSEQUENCES = {
  maxActions: "no further messages are handled until an action or a dead-letter handler finishes",
  maxLocked: "messages that can lock wait until a locked handler finishes"
}

/** Returns a function that counts and logs that a host has reached a limit. */
export const makeLimitReporter = (
  name: string,
  context: Context.Context<never>,
  limit: keyof typeof CONSEQUENCES
): () => void => {
  const metrics = getServerMetrics(name)
  let warnedMillis = -Infinity
  return () => {
    record({ context, metrics }, metrics.limits[limit], 1)
    const nowMillis = Context.get(context, Clock.Clock).currentTimeMillisUnsafe()
    if (Math.abs(nowMillis - warnedMillis) < WARNING_INTERVAL_MILLIS) return
    warnedMillis = nowMillis
    runForkClean(context)(
      logWarning(`${name}: the host has reached ${limit}; ${CONSEQUENCES[limit]}. Raise ${limit} or add hosts`)
    )
  }
}
