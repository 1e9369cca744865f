/**
 * Finds the jobs and workflow activities that may hang. Their worker keeps renewing the lease, so they never fail. The
 * search reads the jobs that the stored leases name, and its cost therefore does not depend on a backlog.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { coversRun, type LeaseName, Leases } from "../../../jobs/storage/leaseRecords.ts"
import { JobRows } from "../../../jobs/storage/row.ts"
import { isIntact } from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import type { Address } from "../../../workflows/storage/layout.ts"
import { readActivities } from "../../../workflows/worker/activityReports.ts"
import { formatDuration } from "../display/format.ts"
import { toElementRow } from "../display/tupleSyntax.ts"
import { command, say } from "../display/wording.ts"
import type { PageReader } from "../operation/scan.ts"
import { workflowOf } from "../shared/jobTypeNames.ts"
import type { ProblemDraft, Subject } from "../shared/problem.ts"
import { readExecutionRows } from "../workflows/list.ts"

interface SlowProblem extends ProblemDraft<"slowJob" | "slowActivity"> {
  readonly subject: Subject
}

const slowJob = (tx: Attempt, type: Tuple.Element, id: Tuple.Element, since: number): SlowProblem => {
  const job = { type: toElementRow(type), id: toElementRow(id) }
  return {
    _tag: "slowJob",
    subject: { _tag: "Job", ...job },
    description: `The job has been running for ${formatDuration(tx.timeMillis - since)} without reporting progress.`,
    startedAt: toDateTime(since),
    remedy: say`If the handler hangs, give it a timeout. To run the job again, restart its process, which
      ${command("processes.list")} shows. To give it up, use ${command("jobs.remove")}.`,
    job
  }
}

const slowActivity = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address,
  claimedAt: number,
  cutoffMillis: number
): Effect.fn.Return<SlowProblem | undefined> {
  const [oldest] = (yield* readActivities(tx, address))
    .map(([, name, , startedAt, progressAt = startedAt]) => ({ name, progressAt }))
    .sort((a, b) => a.progressAt - b.progressAt)
  if (oldest === undefined) return undefined
  const { name, progressAt } = oldest
  // An activity is older than the claim if its execution was suspended in it.
  const since = Math.max(progressAt, claimedAt)
  if (since > cutoffMillis) return undefined
  const [{ idempotencyKey } = {}] = yield* readExecutionRows(tx, [address])
  return {
    _tag: "slowActivity",
    subject: { _tag: "Execution", ...address, ...idempotencyKey !== undefined && { idempotencyKey } },
    description: `The activity "${sanitizeText(name)}" has been running for ${formatDuration(tx.timeMillis - since)} ` +
      "without reporting progress.",
    startedAt: toDateTime(since),
    remedy: say`If the activity hangs, give it a timeout. To run it again, restart its process, which
      ${command("processes.list")} shows. If the activity is meant to take long, let it report progress by committing
      a transaction that calls DgenWorkflow.checkLeaseTx.`
  }
})

/** Reads the running jobs of a type that have made no progress since `cutoffMillis`. */
export const slowJobReader = (type: Tuple.Element, cutoffMillis: number): PageReader<SlowProblem, never> =>
  Effect.fnUntraced(function*(limit, cursor) {
    const tx = yield* CurrentAttempt
    const workflow = workflowOf(type)
    const examine = Effect.fnUntraced(function*(lease: LeaseName, id: Tuple.Element) {
      const { progressAt = Infinity, token } = (yield* JobRows.in(tx.prefix, [type]).get(tx, [id], "snapshot")) ?? {}
      // A lease that several jobs share can still name one that has ended, or that runs under a later lease.
      if (!coversRun(lease, token) || progressAt > cutoffMillis) return undefined
      if (workflow === undefined) return slowJob(tx, type, id, progressAt)
      return yield* slowActivity(tx, { workflow, id: String(id) }, progressAt, cutoffMillis)
    })
    const page = yield* Leases.in(tx.prefix, [type]).page(tx, { cursor, limit })
    const found = yield* allReads(
      page.items.filter(isIntact).flatMap(({ key, value }) => value.jobIds.map((id) => examine(key, id)))
    )
    return { items: found.filter((problem) => problem !== undefined), scanned: found.length, cursor: page.cursor }
  })
