/**
 * Warns about jobs that make no progress. A worker renews a lease for as long as the handler runs, so a handler that
 * hangs never fails. The check uses the rows that a heartbeat has read, and so needs no timer and no read of its own.
 */
import * as Effect from "effect/Effect"
import { formatAttribute, formatElement } from "../../base/diagnostics/formatElement.ts"
import { logSlowWarning, warningIntervalMillis } from "../../base/telemetry/slowWarnings.ts"
import type { JobTypeModel } from "../definition/model.ts"
import { formatJobs, labelsOfType } from "../definition/typeNames.ts"
import type { Job } from "../storage/job.ts"
import type { StoredJobRow } from "../storage/row.ts"

interface HeldJob {
  readonly job: Job<unknown>
  readonly token: Uint8Array
  readonly isDone: boolean
  warnedAt: number
}

/** `rows` has the row of each job whose lease is valid. `now` is the time of the transaction that has read them. */
export const warnOfSlowJobs = Effect.fnUntraced(function*(
  model: JobTypeModel,
  jobs: ReadonlyArray<HeldJob>,
  rows: ReadonlyArray<StoredJobRow | undefined>,
  now: number
) {
  const activities = model.findOldestActivities?.()
  for (const [index, held] of jobs.entries()) {
    const progressAt = rows[index]?.progressAt
    const activity = activities?.get(held.token)
    const isBetweenActivities = activities !== undefined && activity === undefined
    if (held.isDone || progressAt === undefined || isBetweenActivities) continue
    // An activity is older than the claim if its execution was suspended in it.
    const since = Math.max(progressAt, activity?.progressAt ?? 0)
    const intervalStart = Math.max(since, held.warnedAt)
    if (now < intervalStart + warningIntervalMillis(intervalStart - since)) continue
    held.warnedAt = now
    const job = `${formatJobs(model.type)}: job ${formatElement(held.job.id)}`
    const warn = activity === undefined
      ? logSlowWarning(job, now - since, "without reporting progress")
      : logSlowWarning(activity.description, now - since, "without reporting progress, and occupies a slot")
    yield* Effect.annotateLogs(
      warn,
      activity?.ids ??
        {
          job: formatAttribute(held.job.id),
          jobType: labelsOfType(model.type).type,
          ...model.describeOrigin?.(held.job)
        }
    )
  }
})
