/**
 * Counts what a requeue of all jobs or durable actions would take and skip.
 *
 * A job with a dead *parent*, a job that it depends on, is skipped, unless the same requeue takes that parent first. The parent
 * can come later in the scan, and can have dead parents itself. So the verdict on such a job waits for the end of the scan.
 */
import * as Effect from "effect/Effect"
import * as Stream from "effect/Stream"
import type * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import {
  elementToMapKey,
  genericJobScope,
  type JobScope,
  type JobTypeModel,
  sameElement
} from "../../../jobs/definition/model.ts"
import { isDeadTooLong } from "../../../jobs/operations/lateRequeues.ts"
import { hasEndedCancelled } from "../../../jobs/storage/cancelHints.ts"
import { readParents } from "../../../jobs/storage/parents.ts"
import { JobRows, type StoredJobRow } from "../../../jobs/storage/row.ts"
import { planRequeue, type RequeueAllOptions } from "../../../server/features/outbox/requeue.ts"
import { MAX_COUNT } from "../operation/counts.ts"
import { isSelected, makeExamples, type Selection as JobSelection, surveyJobs } from "./survey.ts"

export interface Selection extends JobSelection {
  readonly force?: boolean | undefined
}

/** `sameServer` is for a durable action whose server has another that is `tooOld`. */
type SkipReason = "tooOld" | "sameServer" | "cancelled" | "deadParent"

/** What a requeue would do. If it is not `isComplete`, the numbers are lower bounds. */
export class RequeueSurvey {
  count = 0
  /** When the oldest of the requeued jobs was added. */
  firstAddedAt = Infinity
  examples = ""
  isComplete = true
  readonly skipped: Record<SkipReason, number> = { tooOld: 0, sameServer: 0, cancelled: 0, deadParent: 0 }

  take({ addedAt }: { readonly addedAt: number }): void {
    this.count++
    this.firstAddedAt = Math.min(this.firstAddedAt, addedAt)
  }
}

/** A job that is requeued only if its dead `parents` are. They are named by `elementToMapKey`. */
interface Dependent {
  readonly addedAt: number
  readonly parents: ReadonlyArray<string>
}

const whySkipped = (jobScope: JobScope, { force }: Selection, row: StoredJobRow): SkipReason | undefined => {
  if (hasEndedCancelled(row)) return "cancelled"
  return !force && isDeadTooLong(jobScope, row) ? "tooOld" : undefined
}

/** Returns the dead parents that keep a job from running. One that the requeue does not select is `undefined`. */
const readDeadParents = Effect.fnUntraced(function*(jobScope: JobScope, selection: Selection, id: Tuple.Element) {
  const { model, tx } = jobScope
  const failed = (yield* readParents(jobScope, id)).filter(({ state }) => state !== "waiting" && state !== "finished")
  const rows = yield* allReads(
    failed.map(({ id, type }) => JobRows.of(genericJobScope(tx, type).keys).get(tx, [id], "snapshot"))
  )
  return failed.flatMap((parent, index) => {
    const row = rows[index]
    if (row?.state !== "dead") return []
    const isTaken = sameElement(parent.type, model.type) && isSelected(jobScope, selection, parent.id, row) &&
      whySkipped(jobScope, selection, row) === undefined
    return [isTaken ? elementToMapKey(parent.id) : undefined]
  })
})

/** Takes each dependent once all its parents are taken. One in a cycle, or below a job that is `blocked`, is never taken. */
const resolveDependents = (
  survey: RequeueSurvey,
  dependents: ReadonlyMap<string, Dependent>,
  blocked: ReadonlySet<string>
): void => {
  const missing = new Map<string, number>()
  const children = new Map<string, Array<string>>()
  for (const [key, { parents }] of dependents) {
    const undecided = parents.filter((parent) => dependents.has(parent) || blocked.has(parent))
    missing.set(key, undecided.length)
    for (const parent of undecided) {
      if (!children.has(parent)) children.set(parent, [])
      children.get(parent)!.push(key)
    }
  }
  const taken = [...dependents.keys()].filter((key) => missing.get(key) === 0)
  // The list grows during the loop.
  for (const key of taken) {
    survey.take(dependents.get(key)!)
    for (const child of children.get(key) ?? []) {
      missing.set(child, missing.get(child)! - 1)
      if (missing.get(child) === 0) taken.push(child)
    }
  }
  survey.skipped.deadParent = blocked.size + dependents.size - taken.length
}

export const surveyRequeue = Effect.fnUntraced(function*(
  model: JobTypeModel,
  selection: Selection,
  onProgress: (examined: number) => void,
  isBrief: boolean
) {
  const survey = new RequeueSurvey()
  const examples = makeExamples(selection)
  const dependents = new Map<string, Dependent>()
  const blocked = new Set<string>()
  const inspect = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow) => {
    const reason = whySkipped(jobScope, selection, row)
    const needsParents = reason === undefined && row.parents?.failsWithParent
    return Effect.mapEager(
      needsParents ? readDeadParents(jobScope, selection, id) : Effect.succeed([]),
      (parents) => ({ id, addedAt: row.addedAt, reason, parents })
    )
  }
  const jobs = surveyJobs(model, selection, inspect, onProgress)
  yield* Stream.runForEachWhile(jobs, ({ addedAt, id, parents, reason }) =>
    Effect.sync(() => {
      if (reason !== undefined) survey.skipped[reason]++
      else if (!parents.every((parent) => parent !== undefined)) blocked.add(elementToMapKey(id))
      else if (parents.length > 0) dependents.set(elementToMapKey(id), { addedAt, parents })
      else {
        survey.take({ addedAt })
        examples?.add(id)
      }
      survey.isComplete = !isBrief || survey.count <= MAX_COUNT
      return survey.isComplete
    }))
  if (!survey.isComplete) return survey
  resolveDependents(survey, dependents, blocked)
  survey.examples = examples?.format() ?? ""
  return survey
})

/** Like `surveyRequeue`, for the dead durable actions of a definition that have one of `tags`. */
export const surveyActionRequeue = Effect.fnUntraced(function*(
  definition: string,
  tags: ReadonlyArray<string>,
  options: RequeueAllOptions
) {
  const survey = new RequeueSurvey()
  yield* planRequeue(definition, tags, options, ({ ordered, skipped }) =>
    Effect.sync(() => {
      for (const action of ordered) survey.take(action)
      for (const { needsForce } of skipped) survey.skipped[needsForce ? "tooOld" : "sameServer"]++
    }))
  return survey
})
