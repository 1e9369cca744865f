/** The part of `Admin.tenants.problems` that shows data which has outlived its retention. */
import * as Effect from "effect/Effect"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { jobRemovals } from "../../../jobs/maintenance/nextRemovals.ts"
import { serverRemovals } from "../../../server/features/events/nextRemovals.ts"
import { type NextRemoval, REMOVAL_DELAY_MILLIS } from "../../../store/monitoring/removalGauge.ts"
import { isPausedIn } from "../../../store/tenant/workGate.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { toElementRow } from "../display/tupleSyntax.ts"
import { command, run, say } from "../display/wording.ts"
import type { PageReader } from "../operation/scan.ts"
import { workflowOf } from "../shared/jobTypeNames.ts"
import type { Subject } from "../shared/problem.ts"

const subjectOf = ({ data, owner }: NextRemoval): Subject => {
  if (serverRemovals.data.includes(data)) return { _tag: "Definition", definition: String(owner) }
  const workflow = workflowOf(owner)
  return workflow === undefined ? { _tag: "JobType", type: toElementRow(owner) } : { _tag: "Workflow", workflow }
}

const toProblem = (removal: NextRemoval) => ({
  _tag: "overdueRemoval" as const,
  subject: subjectOf(removal),
  description: `Expired ${
    removal.data.replace(/[A-Z]/, (letter) => ` ${letter.toLowerCase()}`)
  } have not been removed.`,
  startedAt: toDateTime(removal.dueMillis),
  remedy: say`Running hosts and workers remove expired data. If ${command("processes.list")} shows none for this
    definition, job type or workflow, start one. Otherwise watch the age of this problem. If it grows as fast as the
    clock, nothing is being removed, so read the logs and ${run("tenants.check")}. If it grows more slowly, add
    processes or reduce the load.`
})

export const removalReaders = (cutoffMillis: number) =>
  [serverRemovals, jobRemovals].map((source): PageReader<ReturnType<typeof toProblem>, never> =>
    Effect.fnUntraced(function*(_, cursor, limit) {
      const tx = yield* CurrentAttempt
      if (yield* isPausedIn(tx)) return { items: [], scanned: 0, cursor: undefined }
      const page = yield* source.read(tx, { limit, cursor })
      const late = page.items.filter(({ dueMillis }) => dueMillis + REMOVAL_DELAY_MILLIS <= cutoffMillis)
      return { items: late.map(toProblem), scanned: page.items.length, cursor: page.cursor }
    })
  )
