/**
 * The part of `Admin.tenants.problems` that shows *unready* processes: those that are alive but fail the health check
 * `Tenant.ping`, because their clock is wrong or their queries keep getting lost (`store/processes/readiness.ts`). Such
 * a process writes the cause into its heartbeat, so that an operator can find it from any machine.
 */
import * as Effect from "effect/Effect"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { readHeartbeats } from "../../../store/processes/backendHeartbeat.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"

/** An unready process sends a heartbeat at least every 10 seconds. This allows for one that stalls, and for clock skew. */
const EXPIRY_MILLIS = 30_000

const CAUSES = {
  clock: {
    reason: "its clock is far from the database's",
    remedy: "Correct the clock of the process's machine, or that of the database. The process's log shows the " +
      "difference. You need not restart the process."
  },
  queries: {
    reason: "its queries keep timing out or losing their connection while its heartbeats succeed",
    remedy: "Check the network between the process and the store, for example its maximum packet size (MTU). Or stop " +
      "the process, so that other processes take over its work."
  }
}

export const readUnreadyProblems = (tx: Attempt) =>
  Effect.map(readHeartbeats(tx), (rows) =>
    rows.flatMap(({ value }) => {
      if (value?.unready === undefined || tx.timeMillis - value.renewedMillis >= EXPIRY_MILLIS) return []
      const { cause, hostname, pid, sinceMillis } = value.unready
      const { reason, remedy } = CAUSES[cause]
      return [{
        _tag: "unreadyProcess" as const,
        subject: { _tag: "Store" as const },
        description: `The process ${sanitizeText(hostname, 255)}:${pid} is not ready, because ${reason}.`,
        startedAt: toDateTime(sinceMillis),
        remedy
      }]
    }))
