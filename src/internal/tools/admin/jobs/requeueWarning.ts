/**
 * The text that an operator reads before requeuing jobs or durable actions: how many there are, and how old the oldest
 * is. A requeue keeps the idempotency key, but that prevents a second payment only while the provider remembers it.
 *
 * The age counts from when a job was added, because its first attempt may already have used the key.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { State } from "../../../jobs/definition/layout.ts"
import type { JobTypeModel } from "../../../jobs/definition/model.ts"
import * as Listing from "../../../jobs/operations/list.ts"
import { hasEnded } from "../../../jobs/storage/parents.ts"
import type { StoredJobRow } from "../../../jobs/storage/row.ts"
import { CurrentAttempt } from "../../../store/transaction/service.ts"
import { formatDuration } from "../display/format.ts"
import { plural } from "../problems/problem.ts"

type Noun = "job" | "durable action"

const RISK = "Work that was already done can happen twice. A provider, such as a payment service, acts again if it " +
  "has forgotten the idempotency key. A workflow that the work starts runs again if its earlier execution is gone."

const atLeast = (isExact: boolean): string => isExact ? "" : "at least "

/** Returns no text for a job that has not ended, since its attempts continue anyway. */
export const warnOfOne = (noun: Noun, row: StoredJobRow, nowMillis: number): string | undefined =>
  hasEnded(row.state)
    ? `This requeues 1 ${noun}, which is ${formatDuration(nowMillis - row.addedAt)} old. ${RISK}`
    : undefined

/** Reads at most one page of jobs, which the types share. Without a prefix, those are the ones that ended first. */
export const warnOfAll = Effect.fnUntraced(function*(
  noun: Noun,
  models: ReadonlyArray<JobTypeModel>,
  { prefix, state = "dead" }: { readonly prefix?: Tuple.Tuple | undefined; readonly state?: State | undefined }
) {
  // The requeue itself refuses the other states.
  if (!hasEnded(state)) return undefined
  const { timeMillis } = yield* CurrentAttempt
  const limit = Math.ceil(Listing.PAGE_LIMIT / models.length)
  const pages = yield* allReads(models.map((model) => Listing.readPage(model, { state, prefix, limit })))
  const ages = pages.flatMap(({ rows }) => rows.map(({ row }) => timeMillis - row.addedAt))
  const hasReadAll = pages.every(({ cursor }) => cursor === undefined)
  if (ages.length === 0) {
    return hasReadAll
      ? `This requeues 0 ${noun}s.`
      : `This prefix has too many ${noun}s to tell how many this requeues, or how old they are. ${RISK}`
  }
  const count = prefix === undefined
    ? (yield* allReads(models.map((model) => Listing.countStates(model)))).reduce((sum, all) => sum + all[state], 0)
    : ages.length
  return `This requeues ${atLeast(hasReadAll || prefix === undefined)}${plural(count, noun)}. ` +
    `The oldest is ${atLeast(hasReadAll)}${formatDuration(Math.max(...ages))} old. ${RISK}`
})
