/**
 * Warns about jobs that make no progress. A worker renews a lease for as long as the handler runs, so a handler that
 * hangs never fails, and nobody would notice it. The check uses the rows that the worker reads to renew its leases, and
 * so needs no timer and no read of its own.
 *
 * A job that runs a workflow execution counts as slow only while it is in an activity, and the warning then names the
 * activity.
 */
import * as Effect from "effect/Effect"
import { formatAttribute, formatElement } from "../../base/diagnostics/formatElement.ts"
import { logSlowWarning, warningIntervalMillis } from "../../base/telemetry/slowWarnings.ts"
import type { JobTypeModel } from "../definition/model.ts"
import { formatJobs, labelsOfType } from "../definition/typeNames.ts"
import type { Job } from "../storage/job.ts"
import type { StoredJobRow } from "../storage/row.ts"

interface RunningJob {
  readonly job: Job<unknown>
  readonly token: Uint8Array
  readonly isDone: boolean
  /** The time of the latest warning about this job. */
  warnedAt: number
}

/** `rows` has the row of each job whose lease is valid. `now` is the time of the transaction that has read them. */
export const warnOfSlowJobs = Effect.fnUntraced(function*(
  model: JobTypeModel,
  jobs: ReadonlyArray<RunningJob>,
  rows: ReadonlyArray<StoredJobRow | undefined>,
  now: number
) {
  // `undefined` unless the jobs run a workflow.
  const activities = model.findOldestActivities?.()
  for (const [index, running] of jobs.entries()) {
    const progressAt = rows[index]?.progressAt
    const activity = activities?.get(running.token)
    const isBetweenActivities = activities !== undefined && activity === undefined
    if (running.isDone || progressAt === undefined || isBetweenActivities) continue
    // An activity may have begun before its execution was suspended. Only the time since the job resumed counts.
    const lastProgressAt = Math.max(progressAt, activity?.progressAt ?? 0)
    const lastProgressOrWarningAt = Math.max(lastProgressAt, running.warnedAt)
    if (now < lastProgressOrWarningAt + warningIntervalMillis(lastProgressOrWarningAt - lastProgressAt)) continue
    running.warnedAt = now
    const job = `${formatJobs(model.type)}: job ${formatElement(running.job.id)}`
    const warn = activity === undefined
      ? logSlowWarning(job, now - lastProgressAt, "without reporting progress")
      : logSlowWarning(activity.description, now - lastProgressAt, "without reporting progress, and occupies a slot")
    yield* Effect.annotateLogs(
      warn,
      activity?.ids ??
        {
          job: formatAttribute(running.job.id),
          jobType: labelsOfType(model.type).type,
          ...model.describeOrigin?.(running.job)
        }
    )
  }
})
