/**
 * Reports failed job attempts and dropped results to the log and the metrics, once the commit is durable. A transaction attempt that does not
 * commit reports nothing, and one that commits reports each failure once. A dead job also goes to Effect's `ErrorReporter`.
 */
import type * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { formatAttribute, formatElement } from "../../base/diagnostics/formatElement.ts"
import { formatTuid } from "../../base/diagnostics/formatTuid.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { isIgnoredCause, logFinalFailure, reportOnCommit } from "../../base/telemetry/defects.ts"
import { logError, logWarning } from "../../base/telemetry/logging.ts"
import { recordMetricSync } from "../../base/telemetry/metrics.ts"
import type { JobScope } from "../definition/model.ts"
import { findRetryError } from "../definition/retryErrors.ts"
import { formatJobs, labelsOfType } from "../definition/typeNames.ts"
import { getJobMetrics, recordJobActivity } from "./metrics.ts"
import type { StoredJobRow } from "./row.ts"

/** Names the server and the tag of a durable action. */
const describeAction = (type: Tuple.Element, { requester }: StoredJobRow) => {
  const { server, type: action } = labelsOfType(type)
  return requester === undefined || server === undefined ? undefined : { server, tuid: formatTuid(requester), action }
}

const formatJob = (type: Tuple.Element, id: Tuple.Element, row: StoredJobRow): string => {
  const { kind, type: name } = labelsOfType(type)
  if (kind === "workflow") return `workflow ${formatElement(name)}, execution ${formatElement(id)}`
  const origin = describeAction(type, row)
  return origin === undefined
    ? `${formatJobs(type)}: job ${formatElement(id)}`
    : `${origin.server} ${origin.tuid}: the durable action "${origin.action}" (job ${formatElement(id)})`
}

const annotationsOf = (type: Tuple.Element, id: Tuple.Element, row: StoredJobRow) => {
  const { kind, type: jobType } = labelsOfType(type)
  const job = formatAttribute(id)
  const origin = kind === "workflow" ? { workflow: jobType, executionId: job } : describeAction(type, row)
  return { job, jobType, attempt: row.attempts, ...origin }
}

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

/** Whether a job that dies of `cause` is left out of the error reports. `PermanentFailure` and `RetryAfter` only wrap an error. */
export const isIgnoredFailure = (cause: Cause.Cause<unknown>): boolean =>
  isIgnoredCause(cause, (error) => findRetryError(error)?.cause)

/** Reports a failed job attempt once the transaction is durable. */
export const reportFailure = Effect.fnUntraced(
  function*(
    jobScope: JobScope,
    id: Tuple.Element,
    row: StoredJobRow,
    newRow: StoredJobRow,
    error: string,
    isIgnored = false
  ) {
    const { model: { type }, tx } = jobScope
    const isDead = newRow.state === "dead"
    const context = yield* Effect.context<never>()
    const metrics = getJobMetrics(type)
    const text = formatFailure(jobScope, id, row, newRow)
    const log = (isDead ? logError : logWarning)(text, error)
    if (isDead && !isIgnored) {
      yield* reportOnCommit(tx, { name: "DeadJob", text, ids: annotationsOf(type, id, row), cause: error })
    }
    tx.onCommit.push(() => {
      recordMetricSync(metrics.failed, 1, context)
      if (isDead) recordMetricSync(metrics.dead, 1, context)
      recordJobActivity(tx.keyspace, type, "jobsFailed", 1)
      if (isDead) recordJobActivity(tx.keyspace, type, "jobsDead", 1)
      runForkClean(context)(Effect.annotateLogs(log, annotationsOf(type, id, row)))
    })
  }
)

/** Reports that a job has finished although its handler returned a value by mistake, once the transaction is durable. */
export const reportDroppedResult = (
  { model: { type }, tx }: JobScope,
  id: Tuple.Element,
  row: StoredJobRow,
  error: string
) =>
  Effect.map(Effect.context<never>(), (context) => {
    const text = `${formatJob(type, id, row)} has finished, and the value that its handler returned is dropped`
    const log = logFinalFailure({ name: "DroppedResult", text, ids: annotationsOf(type, id, row), cause: error })
    tx.onCommit.push(() => {
      runForkClean(context)(log)
    })
  })
