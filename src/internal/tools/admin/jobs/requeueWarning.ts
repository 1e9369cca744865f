/**
 * The text that an operator reads before requeuing jobs or durable actions: how many there are, and how old the oldest
 * is. A requeue keeps the idempotency key, but that prevents a second payment only while the provider remembers it.
 *
 * The age counts from when a job was added, because its first attempt may already have used the key.
 */
import * as Effect from "effect/Effect"
import * as Number from "effect/Number"
import type * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { State } from "../../../jobs/definition/layout.ts"
import { type JobTypeModel, withJobScope } from "../../../jobs/definition/model.ts"
import { isDeadTooLong } from "../../../jobs/operations/lateRequeues.ts"
import * as Listing from "../../../jobs/operations/list.ts"
import { countCancelled, hasEndedCancelled } from "../../../jobs/storage/cancelHints.ts"
import { findParentFailure } from "../../../jobs/storage/dependents.ts"
import { hasEnded } from "../../../jobs/storage/parents.ts"
import type { StoredJobRow } from "../../../jobs/storage/row.ts"
import { CurrentAttempt } from "../../../store/transaction/service.ts"
import { formatDuration, plural } from "../display/format.ts"
import { command, join, say } from "../display/wording.ts"
import { formatBound, mayLeaveSome } from "./confirmed.ts"

type Noun = "job" | "durable action"

export const RISK =
  "Work that was already done can happen twice. A provider, such as a payment service, acts again if it " +
  "has forgotten the idempotency key. A workflow that the work starts runs again if its earlier execution is gone."

const atLeast = (isExact: boolean): string => isExact ? "" : "at least "

/** Returns no text for a job that has not ended, since its attempts continue anyway. */
export const warnOfOne = (noun: Noun, row: StoredJobRow, nowMillis: number): string | undefined =>
  hasEnded(row.state)
    ? `This requeues 1 ${noun}, which is ${formatDuration(nowMillis - row.addedAt)} old. ${RISK}`
    : undefined

interface Selection {
  readonly prefix?: Tuple.Tuple | undefined
  readonly state?: State | undefined
  readonly force?: boolean | undefined
  readonly asOf?: number | undefined
}

/**
 * Reads a page of the selected jobs, and returns the ages of those that a requeue takes, and the number that it skips
 * because they have been dead too long. Without a prefix, the page has the jobs that ended first.
 */
const readSample = Effect.fnUntraced(function*(model: JobTypeModel, selection: Selection, limit: number) {
  const { force, prefix, state = "dead" } = selection
  const tx = yield* CurrentAttempt
  const page = yield* Listing.readPage(model, { state, prefix, limit })
  const rows = page.rows.map(({ row }) => row)
  const isSkipped = (row: StoredJobRow) => !force && isDeadTooLong({ model, tx }, row)
  const candidates = rows.filter((row) => !hasEndedCancelled(row))
  const hasReadAll = page.cursor === undefined
  return {
    ages: candidates.filter((row) => !isSkipped(row)).map(({ addedAt }) => tx.timeMillis - addedAt),
    skipped: candidates.filter(isSkipped).length,
    cancelled: rows.length - candidates.length,
    others: page.rows.filter(({ row }) => !hasEndedCancelled(row) && !isSkipped(row)),
    hasReadAll,
    hasAllSkipped: hasReadAll || force === true || (prefix === undefined && !rows.every(isSkipped))
  }
})

/** Reads at most one page of jobs, which the types share. `skipped` describes what a requeue skips, if anything. */
const readSamples = Effect.fnUntraced(function*(noun: Noun, models: ReadonlyArray<JobTypeModel>, selection: Selection) {
  const limit = Math.ceil(Listing.PAGE_LIMIT / models.length)
  const samples = yield* allReads(models.map((model) => readSample(model, selection, limit)))
  const tooOld = Number.sumAll(samples.map(({ skipped }) => skipped))
  const count = `${atLeast(samples.every(({ hasAllSkipped }) => hasAllSkipped))}${plural(tooOld, noun)}`
  const others = noun === "job" ? "" : ", with all other dead actions of the same servers"
  return {
    ages: samples.flatMap(({ ages }) => ages),
    hasReadAll: samples.every(({ hasReadAll }) => hasReadAll),
    tooOld,
    samples,
    skipped: tooOld === 0
      ? undefined
      : `${count} that ${tooOld === 1 ? "has" : "have"} been dead for over 30 days${others}`
  }
})

type Sample = Effect.Success<ReturnType<typeof readSample>>

/** Describes the cancelled jobs of a selection, if it has any. Those with a prefix have no counter. */
const countSkippedCancelled = Effect.fnUntraced(function*(
  models: ReadonlyArray<JobTypeModel>,
  samples: ReadonlyArray<Sample>,
  { prefix, state = "dead" }: Selection
) {
  const counts = prefix === undefined && state === "dead"
    ? yield* allReads(models.map((model) => withJobScope(model, countCancelled)))
    : samples.map(({ cancelled }) => cancelled)
  const count = Number.sumAll(counts)
  const isExact = prefix === undefined || samples.every(({ hasReadAll }) => hasReadAll)
  return count === 0 ? undefined : `${atLeast(isExact)}${plural(count, "cancelled job")}`
})

export const warnOfAll = Effect.fnUntraced(function*(
  noun: Noun,
  models: ReadonlyArray<JobTypeModel>,
  selection: Selection
) {
  const { prefix, state = "dead" } = selection
  // The requeue itself refuses the other states.
  if (!hasEnded(state)) return undefined
  const { ages, hasReadAll, samples, skipped, tooOld } = yield* readSamples(noun, models, selection)
  const cancelled = yield* countSkippedCancelled(models, samples, selection)
  const skips = [skipped, cancelled].map((text) => text === undefined ? "" : ` It skips ${text}.`).join("")
  if (ages.length === 0) {
    const subject = prefix === undefined ? "type" : "prefix"
    return hasReadAll
      ? `This requeues 0 ${noun}s.${skips}`
      : `This ${subject} has too many ${noun}s to tell how many this requeues, or how old they are.${skips} ${RISK}`
  }
  const count = prefix === undefined
    ? Number.sumAll((yield* allReads(models.map(Listing.counts))).map((counts) => counts[state])) - tooOld
    : ages.length
  const bound = formatBound({
    isLower: !hasReadAll && prefix !== undefined,
    isUpper: (noun === "durable action" && tooOld > 0) || (yield* mayLeaveSome(models, state, selection.asOf))
  })
  return `This requeues ${bound}${plural(count, noun)}. ` +
    `The oldest is ${atLeast(hasReadAll)}${formatDuration(Math.max(...ages))} old.${skips} ${RISK}`
})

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
