/**
 * Reads the jobs of a selection, for the question before a bulk operation. No counter says how many of them match a filter, or
 * will be skipped. So a survey reads as many pages as it needs, each in its own transaction.
 */
import * as Effect from "effect/Effect"
import type * as Stream from "effect/Stream"
import type { BackendError } from "../../../../BackendError.ts"
import type { Tenant } from "../../../../Tenant.ts"
import type * as Tuple from "../../../../Tuple.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { type JobScope, type JobTypeModel, withJobScope } from "../../../jobs/definition/model.ts"
import { selectedSince } from "../../../jobs/operations/bulk.ts"
import { filtersIds, idRange, type ListOptions, PAGE_LIMIT, readPage } from "../../../jobs/operations/list.ts"
import type { StoredJobRow } from "../../../jobs/storage/row.ts"
import type { InvalidOption } from "../operation/errors.ts"
import { Examples } from "../operation/examples.ts"
import { examineAll } from "../operation/scan.ts"

export interface Selection extends Pick<ListOptions, "prefix" | "startsWith" | "state"> {
  readonly asOf?: number | undefined
}

/** Returns whether a selection has a job of its own type. */
export const isSelected = (
  { keys }: JobScope,
  { asOf = Infinity, state, ...ids }: Selection,
  id: Tuple.Element,
  row: StoredJobRow
): boolean =>
  (state ?? row.state) === row.state && selectedSince(row, state !== undefined) <= asOf &&
  (!filtersIds(ids) || Ranges.inSubtree(keys.job(id), idRange(keys, ids).begin))

/** Streams what `inspect` returns for each selected job. It runs in the transaction of the job's page, which can be repeated. */
export const surveyJobs = <A>(
  model: JobTypeModel,
  selection: Selection,
  inspect: (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow) => Effect.Effect<A>,
  onProgress: (examined: number) => void
): Stream.Stream<A, InvalidOption | BackendError, Tenant> => {
  const { prefix, startsWith, state } = selection
  const readJobs = Effect.fnUntraced(function*(limit: number, start: string | undefined) {
    const jobScope = yield* withJobScope(model, Effect.succeed)
    const { cursor, rows, scanned } = yield* readPage(model, { prefix, startsWith, state, limit, cursor: start })
    const selected = rows.filter(({ id, row }) => isSelected(jobScope, selection, id, row))
    return { items: yield* allReads(selected.map(({ id, row }) => inspect(jobScope, id, row))), cursor, scanned }
  })
  return examineAll(PAGE_LIMIT, readJobs, onProgress)
}

/**
 * Only the start of a string can select another customer's jobs, so only it gets examples. They are grouped by the character
 * after that start, such as the "-" of `acme-1` and the "2" of `acme2-1`.
 */
export const makeExamples = ({ prefix = [], startsWith }: Selection): Examples | undefined =>
  startsWith === undefined
    ? undefined
    : new Examples((id) => String(Array.isArray(id) ? id[prefix.length] : id).charAt(startsWith.length))
