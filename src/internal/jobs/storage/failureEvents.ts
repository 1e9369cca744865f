/**
 * Reports failed job attempts and dropped results to the log and the metrics, once the commit is durable. A transaction attempt that does not
 * commit reports nothing, and one that commits reports each failure once. A dead job also goes to Effect's `ErrorReporter`.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { formatAttribute, formatElement } from "../../base/diagnostics/formatElement.ts"
import { formatTuid } from "../../base/diagnostics/formatTuid.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { reportOnCommit } from "../../base/telemetry/defects.ts"
import { logError, logWarning } from "../../base/telemetry/logging.ts"
import { recordMetricSync } from "../../base/telemetry/metrics.ts"
import type { JobScope } from "../definition/model.ts"
import { formatJobs, labelsOfType } from "../definition/typeNames.ts"
import { getJobMetrics, recordJobActivity } from "./metrics.ts"
import type { StoredJobRow } from "./row.ts"

/** Names the server and the tag of a durable action. */
const describeAction = (type: Tuple.Element, { requester }: StoredJobRow) => {
  const { server, type: action } = labelsOfType(type)
  return requester === undefined || server === undefined ? undefined : { server, tuid: formatTuid(requester), action }
}

const formatJob = (type: Tuple.Element, id: Tuple.Element, row: StoredJobRow): string => {
  const origin = describeAction(type, row)
  return origin === undefined
    ? `${formatJobs(type)}: job ${formatElement(id)}`
    : `${origin.server} ${origin.tuid}: the durable action "${origin.action}" (job ${formatElement(id)})`
}

const annotationsOf = (type: Tuple.Element, id: Tuple.Element, row: StoredJobRow) => ({
  job: formatAttribute(id),
  jobType: labelsOfType(type).type,
  attempt: row.attempts,
  ...describeAction(type, row)
})

/** Formats the log message for a failed job attempt. */
const formatFailure = ({ model, tx }: JobScope, id: Tuple.Element, row: StoredJobRow, newRow: StoredJobRow): string => {
  const prefix = formatJob(model.type, id, row)
  if (newRow.state === "dead") {
    // A pending job can become dead without an attempt, because of a failed parent or undecodable data.
    return row.state === "running" ? `${prefix} is dead after attempt ${row.attempts}` : `${prefix} is dead`
  }
  const millis = Math.max(0, newRow.scheduledAt - tx.timeMillis)
  const next = newRow.attempts < row.attempts ? "was resubmitted, so it runs again" : "will be retried"
  return `${prefix} failed on attempt ${row.attempts} and ${next} ${millis === 0 ? "immediately" : `in ${millis} ms`}`
}

/** Reports a failed job attempt once the transaction is durable. */
export const reportFailure = Effect.fnUntraced(
  function*(jobScope: JobScope, id: Tuple.Element, row: StoredJobRow, newRow: StoredJobRow, error: string) {
    const { model: { type }, tx } = jobScope
    const isDead = newRow.state === "dead"
    const context = yield* Effect.context<never>()
    const metrics = getJobMetrics(type)
    const text = formatFailure(jobScope, id, row, newRow)
    const log = (isDead ? logError : logWarning)(text, error)
    if (isDead) yield* reportOnCommit(tx, { name: "DeadJob", text, ids: annotationsOf(type, id, row), cause: error })
    tx.onCommit.push(() => {
      recordMetricSync(metrics.failed, 1, context)
      if (isDead) recordMetricSync(metrics.dead, 1, context)
      recordJobActivity(tx.keyspace, type, "jobsFailed", 1)
      if (isDead) recordJobActivity(tx.keyspace, type, "jobsDead", 1)
      runForkClean(context)(Effect.annotateLogs(log, annotationsOf(type, id, row)))
    })
  }
)

/** Reports that a job has finished without its handler's result, once the transaction is durable. */
export const reportDroppedResult = (
  { model: { type }, tx }: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  error: string
) =>
  Effect.map(Effect.context<never>(), (context) => {
    const remedy = "Make the handler return the job's data or nothing"
    const log = logError(`${formatJob(type, id, row)} has finished without its result. ${remedy}`, error)
    tx.onCommit.push(() => {
      runForkClean(context)(Effect.annotateLogs(log, annotationsOf(type, id, row)))
    })
  })
