/** Finds the cron schedules that no process runs. Such a schedule adds no job, so no other problem would show it. */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { recurrenceOfIdentity } from "../../../base/recurrence/cronExpression.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { type Row, Schedules } from "../../../jobs/storage/scheduleRow.ts"
import { isIntact } from "../../../store/table/table.ts"
import { isPausedIn } from "../../../store/tenant/workGate.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { toElementRow } from "../display/tupleSyntax.ts"
import { run, say } from "../display/wording.ts"
import { MAX_SCHEDULES_PER_PAGE } from "../jobs/jobTypes.ts"

/** A schedule that is less late may only be waiting for a deploy, or for a process that starts at intervals. */
const MIN_OVERDUE_MILLIS = 3_600_000

/** Returns the first unhandled occurrence, if it is an hour old and the one after it is due too. */
const overdueSince = (row: Row, nowMillis: number): number | undefined => {
  if (row.isPaused || nowMillis - (row.nextMillis ?? row.watermarkMillis) < MIN_OVERDUE_MILLIS) return undefined
  const recurrence = recurrenceOfIdentity(row.identity)
  // After a resume or a reset, the row has no next occurrence until a process runs the schedule.
  const first = row.nextMillis ?? recurrence?.next(row.watermarkMillis)
  if (first === undefined || nowMillis - first < MIN_OVERDUE_MILLIS) return undefined
  return (recurrence?.next(first) ?? first) <= nowMillis ? first : undefined
}

export const scheduleProblems = Effect.fnUntraced(function*(tx: Attempt, type: Tuple.Element) {
  // The schedules of a paused tenant stand still although their processes run.
  if (yield* isPausedIn(tx)) return []
  const rows = yield* Schedules.in(tx.prefix, [type]).range(tx, { limit: MAX_SCHEDULES_PER_PAGE, snapshot: true })
  return rows.filter(isIntact).flatMap(({ key: [name], value: row }) => {
    const sinceMillis = overdueSince(row, tx.timeMillis)
    return sinceMillis === undefined ? [] : [
      {
        _tag: "overdueSchedule",
        subject: { _tag: "Schedule", type: toElementRow(type), name },
        description: "The schedule is overdue, because no process runs it.",
        startedAt: toDateTime(sinceMillis),
        remedy: say`Start a process that provides its layerCron. ${run("schedules.remove")} only if its code is gone.`
      } as const
    ]
  })
})
