/**
 * Reports the states that approach the size limit, with a metric and a warning, so that an operator can act before
 * messages are dead-lettered.
 */
import { runForkClean } from "../../../base/platform/asyncContext.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { type MetricSource, record } from "../../definition/telemetry/metrics.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"
import { STATE_LIMIT_BYTES } from "../../storage/state/stateSize.ts"

/** Smaller states are not recorded, so that their commits pay nothing for the metric. */
export const LARGE_STATE_BYTES = 100_000

/** The shares of the limit at which a growing state is logged. */
const WARNING_LEVELS = [0.5, 0.75, 0.9]

/** Reports a state of at least `LARGE_STATE_BYTES` if the transaction commits. */
export const reportLargeState = (
  server: MetricSource & { readonly name: string; readonly keys: ServerKeys },
  tx: Attempt,
  size: number,
  previousSize: number
): void => {
  tx.onCommit.push(() => {
    record(server, server.metrics.stateBytes, size)
    const level = WARNING_LEVELS.findLast((share) => size >= share * STATE_LIMIT_BYTES)
    if (level === undefined || size <= previousSize) return
    const percent = Math.floor(100 * size / STATE_LIMIT_BYTES)
    runForkClean(server.context)(logWarning(
      `${server.name}: the state has ${size.toLocaleString("en")} bytes, which is ${percent}% of the size limit. ` +
        "A message that grows it beyond the limit is dead-lettered. Remove data from the state, or " +
        "divide it among several servers",
      undefined,
      { kind: `large state ${server.keys.ref.name} ${level}`, firstEntries: 1 }
    ))
  })
}
