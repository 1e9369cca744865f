/**
 * Saves round trips in a transaction that changes many jobs, one after the other. Each change can read more than the
 * job's row: its large data, its lease, its dependents, or the hold of its concurrency key. On a remote store, 500 jobs
 * would take at least 500 round trips, and the transaction would run out of time.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import { lookAheadOnMiss } from "../../store/transaction/reads/lookAhead.ts"
import type { JobScope } from "../definition/model.ts"
import { BatchBudget } from "./batchLimits.ts"
import { tryLoad } from "./load.ts"
import type { StoredJobRow } from "./row.ts"

/**
 * From now on, a read that misses the cache first fetches what `change` reads for these jobs. `change` runs in a
 * look-ahead, which never commits, and which ends where the budget of a batch does.
 */
export const lookAheadOfJobs = (
  jobScope: JobScope,
  ids: ReadonlyArray<Tuple.Element>,
  change: (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow, budget: BatchBudget) => Effect.Effect<unknown>
): void => {
  if (ids.length < 2) return
  const changeEach = withAttempt(Effect.fnUntraced(function*(tx) {
    const trial = { ...jobScope, tx }
    const budget = new BatchBudget(tx)
    for (const id of ids) {
      const row = yield* tryLoad(trial, id)
      if (typeof row !== "object") continue
      yield* change(trial, id, row, budget)
      budget.recordJob(row.parents?.count ?? 0)
      if (budget.isExhausted) return
    }
  }))
  lookAheadOnMiss(jobScope.tx, jobScope.model, () => () => changeEach)
}
