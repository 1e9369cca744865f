/**
 * The text that an operator reads before requeuing jobs or durable actions: how many there are, and how old the oldest
 * is. A requeue keeps the idempotency key, but that prevents a second payment only while the provider remembers it.
 *
 * The age counts from when a job was added, because its first attempt may already have used the key.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Number from "effect/Number"
import { allReads } from "../../../base/runtime/eager.ts"
import { type JobTypeModel, withJobScope } from "../../../jobs/definition/model.ts"
import { isDeadTooLong } from "../../../jobs/operations/lateRequeues.ts"
import * as Listing from "../../../jobs/operations/list.ts"
import { countCancelled, hasEndedCancelled } from "../../../jobs/storage/cancelHints.ts"
import { findParentFailure } from "../../../jobs/storage/dependents.ts"
import { hasEnded } from "../../../jobs/storage/parents.ts"
import type { StoredJobRow } from "../../../jobs/storage/row.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { formatDuration, plural } from "../display/format.ts"
import { command, join, say } from "../display/wording.ts"
import { nothingSelected, type Search, search, type Warning } from "../operation/operation.ts"
import { type RequeueSurvey, type Selection, surveyActionRequeue, surveyRequeue } from "./requeueSurvey.ts"

type Noun = "job" | "durable action"

export const RISK =
  "Work that was already done can happen twice. A provider, such as a payment service, acts again if it " +
  "has forgotten the idempotency key. A workflow that the work starts runs again if its earlier execution is gone."

const atLeast = (isExact: boolean): string => isExact ? "" : "at least "

/** A cancel unlinks a job from its dependents, so they cannot be named afterwards. */
const OF_DEPENDENTS = " Any jobs that were cancelled with it, because they depend on it, stay cancelled. " +
  "Requeue each of them after this job."

/** Returns no text for a job that has not ended, since its attempts continue anyway. */
export const warnOfOne = (noun: Noun, row: StoredJobRow, nowMillis: number): string | undefined =>
  hasEnded(row.state)
    ? `This requeues 1 ${noun}, which is ${formatDuration(nowMillis - row.addedAt)} old. ${RISK}${
      hasEndedCancelled(row) ? OF_DEPENDENTS : ""
    }`
    : undefined

/**
 * Reads a page of the selected jobs, and sorts them by why a requeue skips them.
 * Without a filter on ids, the page has the jobs that ended first.
 */
const readSample = Effect.fnUntraced(function*(model: JobTypeModel, selection: Selection, limit: number) {
  const { force, prefix, startsWith, state = "dead" } = selection
  const tx = yield* CurrentAttempt
  const page = yield* Listing.readPage(model, { state, prefix, startsWith, limit })
  const rows = page.rows.map(({ row }) => row)
  const isSkipped = (row: StoredJobRow) => !force && isDeadTooLong({ model, tx }, row)
  const candidates = rows.filter((row) => !hasEndedCancelled(row))
  const hasReadAll = page.cursor === undefined
  return {
    skipped: candidates.filter(isSkipped).length,
    cancelled: rows.length - candidates.length,
    others: page.rows.filter(({ row }) => !hasEndedCancelled(row) && !isSkipped(row)),
    hasReadAll,
    hasAllSkipped: hasReadAll || force === true || (!Listing.filtersIds(selection) && !rows.every(isSkipped))
  }
})

const describeTooOld = (noun: Noun, count: number, isExact: boolean): string | undefined => {
  const others = noun === "job" ? "" : ", with all other dead actions of the same servers"
  const jobs = `${atLeast(isExact)}${plural(count, noun)}`
  return count === 0 ? undefined : `${jobs} that ${count === 1 ? "has" : "have"} been dead for over 30 days${others}`
}

const describeCancelled = (count: number, isExact: boolean): string | undefined =>
  count === 0 ? undefined : `${atLeast(isExact)}${plural(count, "cancelled job")}`

/** Reads at most one page of jobs, which the types share. `skipped` describes what a requeue skips, if anything. */
const readSamples = Effect.fnUntraced(function*(noun: Noun, models: ReadonlyArray<JobTypeModel>, selection: Selection) {
  const limit = Math.ceil(Listing.PAGE_LIMIT / models.length)
  const samples = yield* allReads(models.map((model) => readSample(model, selection, limit)))
  const tooOld = Number.sumAll(samples.map(({ skipped }) => skipped))
  return {
    hasReadAll: samples.every(({ hasReadAll }) => hasReadAll),
    samples,
    skipped: describeTooOld(noun, tooOld, samples.every(({ hasAllSkipped }) => hasAllSkipped))
  }
})

type Sample = Effect.Success<ReturnType<typeof readSample>>

/** Describes the cancelled jobs of a selection, if it has any. Those with a filter on ids have no counter. */
const countSkippedCancelled = Effect.fnUntraced(function*(
  models: ReadonlyArray<JobTypeModel>,
  samples: ReadonlyArray<Sample>,
  { state = "dead", ...ids }: Selection
) {
  const counts = !Listing.filtersIds(ids) && state === "dead"
    ? yield* allReads(models.map((model) => withJobScope(model, countCancelled)))
    : samples.map(({ cancelled }) => cancelled)
  const isExact = !Listing.filtersIds(ids) || samples.every(({ hasReadAll }) => hasReadAll)
  return describeCancelled(Number.sumAll(counts), isExact)
})

const formatSkips = (noun: Noun, { isComplete, skipped }: RequeueSurvey): string => {
  const { cancelled, deadParent, sameServer, tooOld } = skipped
  const old = describeTooOld(noun, tooOld, isComplete)
  const groups = [
    sameServer === 0 ? old : `${old} (${(tooOld + sameServer).toLocaleString("en")} in all)`,
    describeCancelled(cancelled, isComplete),
    deadParent === 0 ? undefined : `${plural(deadParent, noun)} whose parent is dead`
  ]
  return groups.map((group) => group === undefined ? "" : ` It skips ${group}.`).join("")
}

/** Returns the sentence about the age of what a requeue takes. */
export const describeOldest = ({ firstAddedAt, isComplete }: RequeueSurvey): Effect.Effect<string> =>
  Effect.map(
    Clock.currentTimeMillis,
    (now) => `The oldest is ${atLeast(isComplete)}${formatDuration(now - firstAddedAt)} old.`
  )

const describeSurvey = (noun: Noun) =>
  Effect.fnUntraced(function*(survey: RequeueSurvey) {
    const { count, examples, isComplete } = survey
    const skips = formatSkips(noun, survey)
    if (count === 0) return nothingSelected(`Nothing matches, so this requeues 0 ${noun}s.${skips}`)
    const oldest = yield* describeOldest(survey)
    return `This requeues ${atLeast(isComplete)}${plural(count, noun)}${examples}. ${oldest}${skips} ${RISK}`
  })

/** The warning for the dead durable actions of a definition that have one of `tags`. */
export const warnOfActions = (
  definition: string,
  tags: ReadonlyArray<string>,
  { asOf, force }: Pick<Selection, "asOf" | "force">
): Search =>
  search((onProgress) =>
    Effect.flatMap(surveyActionRequeue(definition, tags, { asOf, force, onProgress }), describeSurvey("durable action"))
  )

/** Returns no warning for a state that has not ended, which the requeue itself refuses. */
export const warnOfAll = (noun: Noun, model: JobTypeModel, { state = "dead", ...filters }: Selection): Warning => {
  if (!hasEnded(state)) return undefined
  return search((onProgress, isBrief) =>
    Effect.flatMap(surveyRequeue(model, { ...filters, state }, onProgress, isBrief), describeSurvey(noun))
  )
}

/** Says which jobs a `requeueAll` has left, and why. */
export const describeSkipped = Effect.fnUntraced(function*(
  noun: Noun,
  models: ReadonlyArray<JobTypeModel>,
  selection: Selection
) {
  const { asOf = Infinity, state = "dead" } = selection
  const { hasReadAll, samples, skipped } = yield* readSamples(noun, models, selection)
  const cancelled = yield* countSkippedCancelled(models, samples, selection)
  let [withDeadParent, later] = [0, 0]
  for (const [index, { others }] of samples.entries()) {
    const jobScope = yield* withJobScope(models[index]!, Effect.succeed)
    const failures = yield* allReads(others.map(({ id, row }) => findParentFailure(jobScope, id, row)))
    withDeadParent += failures.filter((failure) => failure !== undefined).length
    later += others.filter(({ row }, at) => failures[at] === undefined && row.endedAt > asOf).length
  }
  const count = (number: number) => `${atLeast(hasReadAll)}${plural(number, noun)}`
  const force = command(noun === "job" ? "jobs.requeueAll" : "durableActions.requeueAll", "--force")
  return join([
    skipped && say`Skipped ${skipped}. If that work was not done, use ${force}.`,
    cancelled && `Skipped ${cancelled}. Requeue a cancelled job by itself if it should run.`,
    withDeadParent > 0 && `Skipped ${count(withDeadParent)} whose parent is dead. Requeue or remove the parent first.`,
    later > 0 && state === "dead" && `Left ${count(later)} that died after the confirmation.`
  ])
})
