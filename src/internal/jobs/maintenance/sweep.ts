/**
 * Works through an index of jobs in bounded transactions, for the rescuer (expired leases) and the cleaner (jobs past
 * their retention). A handled entry leaves the index, so each batch reads from the start again. The entries of damaged
 * jobs stay, and `skip` counts them so that they do not block the rest.
 */
import * as Effect from "effect/Effect"
import { constVoid } from "effect/Function"
import type * as Tuple from "../../../Tuple.ts"
import { type JobScope, type JobTypeModel, loopOptions } from "../definition/model.ts"
import { BatchBudget, type BatchCursor, runBatches } from "../storage/batchLimits.ts"
import { prefetchRows, tryLoad } from "../storage/load.ts"
import type { StoredJobRow } from "../storage/row.ts"
import type { JobTypeRuntime } from "./typeRuntime.ts"

/** One transaction of a scan of the heartbeat keys or the ended jobs. It returns no cursor if it found no entries. */
export type SweepBatch = (jobScope: JobScope, limit: number, skip: number) => Effect.Effect<BatchCursor | undefined>

/** An index entry and its job id. The id is `undefined` if the entry is malformed. */
interface IndexEntry {
  readonly key: Uint8Array
  readonly id: Tuple.Element | undefined
}

/** Runs `use` for the job of each entry, until the transaction's budget is exhausted. `"skip"` leaves the entry. */
export const processEntries = Effect.fnUntraced(function*(
  runtime: JobTypeRuntime,
  jobScope: JobScope,
  entries: ReadonlyArray<IndexEntry>,
  skip: number,
  use: (
    id: Tuple.Element,
    row: StoredJobRow | undefined,
    entry: Uint8Array,
    budget: BatchBudget
  ) => Effect.Effect<unknown>
): Effect.fn.Return<BatchCursor | undefined> {
  if (entries.length === 0) return undefined
  yield* prefetchRows(jobScope, () => entries.flatMap(({ id }) => id === undefined ? [] : [id]))
  const budget = new BatchBudget(jobScope.tx)
  for (const { id, key } of entries) {
    const row = id === undefined ? "unreadable" : yield* tryLoad(jobScope, id)
    if (id === undefined || row === "unreadable") {
      if (id !== undefined) yield* runtime.warnUnreadable(id)
      skip++
      continue
    }
    if ((yield* use(id, row, key, budget)) === "skip") skip++
    budget.recordJob(row?.parents?.count ?? 0)
    if (budget.isExhausted) break
  }
  return { skip }
})

/** Runs batches until they find no more entries, or the tenant stops work, as in a pause. */
export const sweep = (
  { keys, tenant }: JobTypeRuntime,
  model: JobTypeModel,
  batch: SweepBatch,
  onStoreFailure = constVoid
) =>
  runBatches(
    tenant,
    { ...loopOptions(model.type, "a maintenance batch"), onStoreFailure },
    { skip: 0 },
    (tx, { skip }, limit) =>
      Effect.flatMapEager(
        tenant.gate.isOpenIn(tx),
        (isOpen) => isOpen ? batch({ model, tx, keys }, limit, skip) : Effect.undefined
      )
  )
