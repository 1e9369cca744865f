/**
 * Says what the cancel or the removal of jobs does to their *dependents*, the jobs that wait for them through `dependsOn`. They
 * end too, and so do their own dependents, unless they have `onParentFailure: "run"`.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import type { Tenant } from "../../../../Tenant.ts"
import * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { keyAfter } from "../../../base/encoding/singleKey.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { genericJobScope, type JobScope } from "../../../jobs/definition/model.ts"
import { Dependents, type ParentRef } from "../../../jobs/storage/parents.ts"
import { JobRows, type StoredJobRow } from "../../../jobs/storage/row.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { plural } from "../display/format.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { MAX_COUNT } from "../operation/counts.ts"
import { search } from "../operation/operation.ts"
import { runTransaction } from "../operation/scan.ts"
import { describeType } from "../shared/jobTypeNames.ts"
import { type Job, onJob } from "./oneJob.ts"

/** One transaction reads a page of dependents for each of several parents. */
const PARENTS_AT_A_TIME = 20
const DEPENDENTS_PER_PAGE = 50

const MAX_NAMED = 5
const MAX_ID_CHARS = 100

/** A job that has dependents. Those before the key `begin` have been read. */
export interface Parent {
  readonly type: Tuple.Element
  readonly dependentsId: NonNullable<StoredJobRow["dependentsId"]>
  readonly begin?: Uint8Array
}

export interface DependentsSearch {
  readonly parents: ReadonlyArray<Parent>
  /** Whether the operation itself removes a dependent, which is then not counted here. */
  readonly isRemoved?: (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow) => boolean
  readonly onProgress: (examined: number) => void
  readonly isBrief: boolean
}

const readPage = Effect.fnUntraced(function*(tx: Attempt, parent: Parent, isRemoved: DependentsSearch["isRemoved"]) {
  const { begin, dependentsId: within } = parent
  const limit = tx.pageSize(DEPENDENTS_PER_PAGE)
  const entries = yield* Dependents.in(tx.prefix, [parent.type]).range(tx, { within, begin, limit, snapshot: true })
  const refs = entries.flatMap(({ key }): Array<ParentRef> => key ? [{ type: key[2], id: key[3] }] : [])
  const dependents = yield* allReads(refs.map(Effect.fnUntraced(function*(ref) {
    const jobScope = genericJobScope(tx, ref.type)
    const row = yield* JobRows.of(jobScope.keys).get(tx, [ref.id], "snapshot")
    if (row?.state !== "pending" || row.parents === undefined || isRemoved?.(jobScope, ref.id, row)) return []
    return [{ ref, ends: row.parents.failsWithParent, dependentsId: row.dependentsId }]
  })))
  const rest = entries.length < limit ? [] : [{ ...parent, begin: keyAfter(entries.at(-1)!.rawKey) }]
  return { dependents: dependents.flat(), examined: entries.length, rest }
})

/** Returns the dependents that end with their parents, and those that only stop waiting. */
const findDependents = Effect.fnUntraced(function*({ isBrief, isRemoved, onProgress, parents }: DependentsSearch) {
  const [ended, released] = [[] as Array<ParentRef>, [] as Array<ParentRef>]
  const seen = new Set<string>()
  const unread = [...parents]
  let examined = 0
  while (unread.length > 0) {
    if (isBrief && examined > MAX_COUNT) break
    const next = unread.splice(0, PARENTS_AT_A_TIME)
    const pages = yield* runTransaction((tx) => allReads(next.map((parent) => readPage(tx, parent, isRemoved))))
    for (const page of pages) {
      unread.push(...page.rest)
      examined += page.examined
      for (const { dependentsId, ends, ref } of page.dependents) {
        const mapKey = toMapKey(ref)
        if (seen.has(mapKey)) continue
        seen.add(mapKey)
        const list = ends ? ended : released
        list.push(ref)
        if (ends && dependentsId !== undefined) unread.push({ type: ref.type, dependentsId })
      }
    }
    onProgress(examined)
  }
  return { ended, released, hasReadAll: unread.length === 0 }
})

const toMapKey = ({ id, type }: ParentRef): string => Bytes.toLatin1(Tuple.pack([type, id]))

const formatJobs = (jobs: ReadonlyArray<ParentRef>, hasReadAll: boolean): string => {
  const length = Math.min(jobs.length, MAX_NAMED)
  const names = Array.from({ length }, (_, index) => {
    const { id, type } = jobs[Math.round(index * (jobs.length - 1) / Math.max(1, length - 1))]!
    return `${sanitizeText(printElement(id), MAX_ID_CHARS)} of type ${describeType(type)}`
  })
  const count = `${hasReadAll ? "" : "at least "}${plural(jobs.length, "dependent job")}`
  return `${count}${jobs.length > MAX_NAMED ? ", such as" : ":"} ${names.join(", ")}`
}

type Describe = (search: DependentsSearch) => Effect.Effect<string | undefined, BackendError, Tenant>

const describeDependents = (describeEnded: (jobs: string) => string): Describe => (input) =>
  Effect.map(findDependents(input), ({ ended, hasReadAll, released }) => {
    const sentences = [
      ...ended.length > 0 ? [describeEnded(formatJobs(ended, hasReadAll))] : [],
      ...released.length > 0 ? [`This can start ${formatJobs(released, hasReadAll)}.`] : []
    ]
    return sentences.join(" ") || undefined
  })

export const describeDependentsOfRemoved: Describe = describeDependents((jobs) => `This also ends, as dead, ${jobs}.`)

const warnOfDependents = (describe: Describe) =>
  onJob(Effect.fnUntraced(function*({ keys, tx }: JobScope, { id, type }: Job) {
    const dependentsId = (yield* JobRows.of(keys).get(tx, [id], "snapshot"))?.dependentsId
    return dependentsId &&
      search((onProgress, isBrief) => describe({ parents: [{ type, dependentsId }], onProgress, isBrief }))
  }))

export const warnOfCancel = warnOfDependents(
  describeDependents((jobs) => `This also cancels ${jobs}. A later requeue of this job does not undo that.`)
)

export const warnOfRemove = warnOfDependents(describeDependentsOfRemoved)
