/**
 * Says what the cancel or the removal of a job does to its *dependents*, the jobs that wait for it through `dependsOn`. They
 * end with it, and so do their own dependents, unless they have `onParentFailure: "run"`.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { genericJobScope, type JobScope } from "../../../jobs/definition/model.ts"
import { Dependents, type ParentRef } from "../../../jobs/storage/parents.ts"
import { JobRows, type StoredJobRow } from "../../../jobs/storage/row.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { plural } from "../display/format.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { describeType } from "../shared/jobTypeNames.ts"
import { type Job, onJob } from "./oneJob.ts"

/** Each dependent in a chain costs two round trips, and all are read in one transaction. */
const MAX_READ = 200

const MAX_NAMED = 5
const MAX_ID_CHARS = 100

const readRow = (tx: Attempt, { id, type }: ParentRef): Effect.Effect<StoredJobRow | undefined> =>
  JobRows.of(genericJobScope(tx, type).keys).get(tx, [id], "snapshot")

/** Returns the dependents that end with the job, and those that only stop waiting. */
const readDependents = Effect.fnUntraced(function*(tx: Attempt, job: ParentRef) {
  const [ended, released] = [[] as Array<ParentRef>, [] as Array<ParentRef>]
  const seen = new Set<string>()
  // The list grows during the loop.
  const parents = [{ type: job.type, dependentsId: (yield* readRow(tx, job))?.dependentsId }]
  let unread = MAX_READ
  for (const { dependentsId: within, type } of parents) {
    if (within === undefined) continue
    const entries = yield* Dependents.in(tx.prefix, [type]).range(tx, { within, limit: unread + 1, snapshot: true })
    const refs = entries.flatMap(({ key }): Array<ParentRef> => key ? [{ type: key[2], id: key[3] }] : [])
    for (const [index, row] of (yield* allReads(refs.map((ref) => readRow(tx, ref)))).entries()) {
      const ref = refs[index]!
      const mapKey = Bytes.toLatin1(Tuple.pack([ref.type, ref.id]))
      if (row?.state !== "pending" || row.parents === undefined || seen.has(mapKey)) continue
      seen.add(mapKey)
      if (row.parents.failsWithParent) {
        ended.push(ref)
        parents.push({ type: ref.type, dependentsId: row.dependentsId })
      } else released.push(ref)
    }
    unread -= entries.length
    if (unread < 0) return { ended, released, hasReadAll: false }
  }
  return { ended, released, hasReadAll: true }
})

const formatJobs = (jobs: ReadonlyArray<ParentRef>, hasReadAll: boolean): string => {
  const names = jobs.slice(0, MAX_NAMED).map(({ id, type }) =>
    `${sanitizeText(printElement(id), MAX_ID_CHARS)} of type ${describeType(type)}`
  )
  const count = `${hasReadAll ? "" : "at least "}${plural(jobs.length, "dependent job")}`
  return `${count}${jobs.length > MAX_NAMED ? ", such as" : ":"} ${names.join(", ")}`
}

const warnOfDependents = (describeEnded: (jobs: string) => string) =>
  onJob(Effect.fnUntraced(function*({ tx }: JobScope, job: Job) {
    const { ended, hasReadAll, released } = yield* readDependents(tx, job)
    const sentences = [
      ...ended.length > 0 ? [describeEnded(formatJobs(ended, hasReadAll))] : [],
      ...released.length > 0 ? [`This can start ${formatJobs(released, hasReadAll)}.`] : []
    ]
    return sentences.join(" ") || undefined
  }))

export const warnOfCancel = warnOfDependents((jobs) =>
  `This also cancels ${jobs}. A later requeue of this job does not undo that.`
)

export const warnOfRemove = warnOfDependents((jobs) => `This also ends, as dead, ${jobs}.`)
