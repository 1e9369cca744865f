/**
 * The text that an operator reads before `jobs remove-all`: how many jobs of each kind it removes, and what becomes of the jobs
 * that depend on them. A cancelled job is stored as a dead one, so the state `dead` selects both kinds.
 */
import * as Effect from "effect/Effect"
import * as Number from "effect/Number"
import * as Stream from "effect/Stream"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import { type State, STATES } from "../../../jobs/definition/layout.ts"
import { type JobScope, type JobTypeModel, sameElement, withJobScope } from "../../../jobs/definition/model.ts"
import { countStates, filtersIds } from "../../../jobs/operations/list.ts"
import { countCancelled, hasEndedCancelled } from "../../../jobs/storage/cancelHints.ts"
import { Dependents, hasEnded } from "../../../jobs/storage/parents.ts"
import type { StoredJobRow } from "../../../jobs/storage/row.ts"
import { plural } from "../display/format.ts"
import { join } from "../display/wording.ts"
import { MAX_COUNT } from "../operation/counts.ts"
import { type NothingSelected, nothingSelected, search, type Warning } from "../operation/operation.ts"
import { mayLeaveSome } from "./confirmed.ts"
import { describeDependentsOfRemoved, type Parent } from "./dependents.ts"
import { makeAdminModel } from "./jobTypes.ts"
import { countWaiting, type Filter } from "./removeAll.ts"
import { isSelected, makeExamples, surveyJobs } from "./survey.ts"

type Kind = State | "cancelled"

const KINDS: ReadonlyArray<Kind> = [...STATES, "cancelled"]

/** What a removal would do. If it is not `isComplete`, the counts are lower bounds. */
interface Removal {
  readonly counts: Readonly<Partial<Record<Kind, number>>>
  readonly isComplete: boolean
  readonly examples?: string | undefined
  readonly dependents?: string | undefined
}

const kindOf = (row: StoredJobRow): Kind => hasEndedCancelled(row) ? "cancelled" : row.state

const surveyRemoval = Effect.fnUntraced(function*(
  model: JobTypeModel,
  filter: Filter,
  onProgress: (examined: number) => void,
  isBrief: boolean
) {
  const counts: Partial<Record<Kind, number>> = {}
  const examples = makeExamples(filter)
  const parents: Array<Parent> = []
  let total = 0
  const goesOn = () => !isBrief || total <= MAX_COUNT
  const jobs = surveyJobs(model, filter, (_, id, row) => Effect.succeed({ id, row }), onProgress)
  yield* Stream.runForEachWhile(jobs, ({ id, row }) =>
    Effect.sync(() => {
      const kind = kindOf(row)
      if (filter.onlyCancelled && kind !== "cancelled") return true
      counts[kind] = (counts[kind] ?? 0) + 1
      total++
      examples?.add(id)
      if (row.dependentsId !== undefined) parents.push({ type: model.type, dependentsId: row.dependentsId })
      return goesOn()
    }))
  if (!goesOn()) return { counts, isComplete: false }
  const isRemoved = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow) =>
    sameElement(jobScope.model.type, model.type) && isSelected(jobScope, filter, id, row)
  const dependents = yield* describeDependentsOfRemoved({ parents, isRemoved, onProgress, isBrief })
  return { counts, isComplete: true, examples: examples?.format(), dependents }
})

/** The counters know neither ids nor times, nor which jobs have dependents. A job that has ended has none. */
const needsSurvey = Effect.fnUntraced(function*(model: JobTypeModel, filter: Filter) {
  const { asOf, onlyCancelled, state } = filter
  if (filtersIds(filter) || onlyCancelled || (yield* mayLeaveSome([model], state, asOf))) return true
  if (state !== undefined && hasEnded(state)) return false
  return yield* withJobScope(model, ({ keys, tx }) => Dependents.of(keys).has(tx, [], "snapshot"))
})

/** Returns a text such as "2 dead jobs" or "5 jobs (2 dead and 3 cancelled)", or `undefined` for no jobs. */
const formatCounts = (counts: Removal["counts"]): string | undefined => {
  const kinds = KINDS.filter((kind) => (counts[kind] ?? 0) > 0)
  const total = Number.sumAll(kinds.map((kind) => counts[kind]!))
  if (kinds.length <= 1) return kinds[0] && plural(total, `${kinds[0]} job`)
  const parts = kinds.map((kind) => `${counts[kind]!.toLocaleString("en")} ${kind}`)
  return `${plural(total, "job")} (${new Intl.ListFormat("en").format(parts)})`
}

export const warnOfRemoval = Effect.fnUntraced(function*(
  type: Tuple.Element,
  filter: Filter
): Effect.fn.Return<Warning, never, Transaction> {
  const { onlyCancelled, state } = filter
  const model = makeAdminModel(type)
  const stored = yield* countStates(model)
  const waiting = (yield* countWaiting(type, filter)) ?? 0
  // A job's row does not say when an attempt has failed, so `asOf` cannot spare a job that has waited for its retry since.
  const running = `${filtersIds(filter) ? "up to " : ""}${plural(stored.running, "running job")}`
  const describe = ({ counts, dependents, examples = "", isComplete }: Removal): string | NothingSelected => {
    const jobs = formatCounts({ ...counts, pending: (counts.pending ?? 0) + waiting })
    const noun = onlyCancelled ? "cancelled job" : state === undefined ? "job" : `${state} job`
    return jobs === undefined ? nothingSelected(`No ${noun} matches, so there is nothing to remove.`) : String(join([
      `This removes ${isComplete ? "" : "at least "}${jobs}${examples}.`,
      state === "pending" && stored.running > 0 && `It can also remove ${running}, if an attempt fails first.`,
      (counts.running ?? 0) > 0 && "The handlers of running jobs are interrupted, which undoes nothing.",
      dependents
    ]))
  }
  if (yield* needsSurvey(model, filter)) {
    return search((onProgress, isBrief) => Effect.map(surveyRemoval(model, filter, onProgress, isBrief), describe))
  }
  if (state !== undefined && state !== "dead") return describe({ counts: { [state]: stored[state] }, isComplete: true })
  const cancelled = yield* withJobScope(model, countCancelled)
  return describe({
    counts: { ...state === undefined && stored, dead: stored.dead - cancelled, cancelled },
    isComplete: true
  })
})
