/** Finds a job that keeps failing without progress. Such jobs have a table of their own, so the others cost no read. */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { FailingJobs } from "../../../jobs/storage/failingJobs.ts"
import { isIntact } from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { formatCount } from "../display/format.ts"
import { toElementRow } from "../display/tupleSyntax.ts"
import { command, say } from "../display/wording.ts"

/** Each row has an error, so only this many are read to count the other jobs. */
const MAX_OTHERS = 100

/** Returns one problem for the whole type, because an outage makes all its jobs fail in the same way. */
export const failingJobProblems = (tx: Attempt, jobType: Tuple.Element) =>
  Effect.map(
    FailingJobs.in(tx.prefix, [jobType]).range(tx, { limit: MAX_OTHERS + 2, snapshot: true }),
    (rows) =>
      rows.filter(isIntact).slice(0, 1).map(({ key, value: { error, sinceMillis } }) => {
        const [type, id] = [toElementRow(jobType), toElementRow(key[0])]
        const others = formatCount({
          count: Math.min(rows.length - 1, MAX_OTHERS),
          isAtLeast: rows.length - 1 > MAX_OTHERS
        })
        const jobs = rows.length > 1 ? `The job ${id.text} and others (${others}) have` : `The job ${id.text} has`
        return {
          _tag: "failingJobs",
          subject: { _tag: "JobType", type },
          description: `${jobs} been failing for an hour or more without progress.`,
          startedAt: toDateTime(sinceMillis),
          remedy: say`Fix the cause of the error, and wait for the next attempt or use ${command("jobs.requeue")}. To
            give a job up, use ${command("jobs.remove")}. ${command("jobs.list", "--state pending")} shows the error
            of each job.`,
          error: sanitizeText(error),
          job: { type, id }
        } as const
      })
  )
