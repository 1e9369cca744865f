/**
 * Counts the jobs of a selection that has no counter, for the question before a bulk operation. The matching jobs can follow
 * any number of others, so the count reads as many pages as it needs, each in its own transaction.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { type JobScope, type JobTypeModel, withJobScope } from "../../../jobs/definition/model.ts"
import { selectedSince } from "../../../jobs/operations/bulk.ts"
import { type ListOptions, PAGE_LIMIT, readPage } from "../../../jobs/operations/list.ts"
import type { StoredJobRow } from "../../../jobs/storage/row.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { MAX_COUNT } from "../operation/counts.ts"
import { adaptively } from "../operation/scan.ts"

/** A count that has found a job ends after this many rows, or at `MAX_COUNT` jobs. */
const MAX_EXAMINED = 100_000

const MAX_ID_CHARS = 100

export interface Selection extends Pick<ListOptions, "prefix" | "startsWith" | "state"> {
  readonly asOf?: number | undefined
}

export interface Survey<Reason> {
  /** The jobs that the operation would change. */
  readonly jobs: ReadonlyArray<{ readonly id: Tuple.Element; readonly ageMillis: number }>
  /** The numbers of the selected jobs that it would skip. */
  readonly skipped: ReadonlyMap<Reason, number>
  /** Whether all rows were read. Otherwise there is at least one job, and there can be more. */
  readonly hasReadAll: boolean
}

/** `whySkipped` returns `undefined` for a job that the operation would change. */
export const surveyJobs = Effect.fnUntraced(function*<Reason extends string>(
  models: ReadonlyArray<JobTypeModel>,
  { asOf = Infinity, prefix, startsWith, state }: Selection,
  whySkipped: (jobScope: JobScope, row: StoredJobRow) => Reason | undefined,
  onProgress: (examined: number) => void
) {
  const jobs: Array<Survey<Reason>["jobs"][number]> = []
  const skipped = new Map<Reason, number>()
  let examined = 0
  for (const model of models) {
    const readJobs = Effect.fnUntraced(function*(limit: number, start: string | undefined) {
      const jobScope = yield* withJobScope(model, Effect.succeed)
      const { cursor, rows, scanned } = yield* readPage(model, { prefix, startsWith, state, limit, cursor: start })
      const items = rows.filter(({ row }) => selectedSince(row, state !== undefined) <= asOf).map(({ id, row }) => (
        { id, ageMillis: jobScope.tx.timeMillis - row.addedAt, reason: whySkipped(jobScope, row) }
      ))
      return { items, cursor, scanned }
    })
    const read = adaptively(PAGE_LIMIT, readJobs)
    let cursor: string | undefined
    do {
      if (jobs.length >= (examined < MAX_EXAMINED ? MAX_COUNT : 1)) return { jobs, skipped, hasReadAll: false }
      const page = yield* read(PAGE_LIMIT, cursor, Infinity)
      for (const { reason, ...job } of page.items) {
        if (reason === undefined) jobs.push(job)
        else skipped.set(reason, (skipped.get(reason) ?? 0) + 1)
      }
      onProgress(examined += page.scanned ?? 0)
      cursor = page.cursor
    } while (cursor !== undefined)
  }
  return { jobs, skipped, hasReadAll: true }
})

/**
 * Names the first, the middle and the last job that the start of a string has selected. `acme` also matches `acme2`, and the
 * ids are in order, so such a job is likely to be among these.
 */
export const formatExamples = ({ jobs }: Survey<unknown>, { startsWith }: Selection): string => {
  if (startsWith === undefined || jobs.length === 0) return ""
  const examples = new Set([jobs[0]!, jobs[Math.floor(jobs.length / 2)]!, jobs.at(-1)!])
  const ids = Array.from(examples, ({ id }) => sanitizeText(printElement(id), MAX_ID_CHARS))
  return `, such as ${new Intl.ListFormat("en").format(ids)}`
}
