/**
 * Removes jobs within a transaction. Deleting a job's row is not enough, because others wait for the job:
 *
 * - its worker, which must stop the handler;
 * - the jobs that name it in `dependsOn` (its dependents, whose parent it is);
 * - the server that gets a message when the job ends (the job's `onEnd`);
 * - the library's own code for its type, such as the queue of a server's durable actions (the type's `onEnded` hook).
 *
 * The keys of a job's index entries are computed from its row (`indexes.ts`), so those of a damaged row cannot be
 * found. They remain as _orphans_, which whoever finds them clears.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import * as Counters from "../../base/encoding/counters.ts"
import { removeRow } from "../../store/transaction/reads/existence.ts"
import { type State } from "../definition/layout.ts"
import type { JobScope } from "../definition/model.ts"
import { deferredWrites } from "./deferredWrites.ts"
import { clearParentLinks, propagateOutcome, resolveDependentsOfDamaged } from "./dependents.ts"
import { FailingJobs } from "./failingJobs.ts"
import { clearOrphan, countRun, isCurrentIndexKey, notifyChange, writeJob, writeJobAndResumeKey } from "./indexes.ts"
import { checkResultReaders, hasLargeResult } from "./largeResults.ts"
import { removeFromLeases } from "./leaseRecords.ts"
import { tryLoad } from "./load.ts"
import { countOnCommit } from "./metrics.ts"
import { hasEnded } from "./parents.ts"
import { resumeAfterRun } from "./readyKeys.ts"
import { JobChunks, salvageConcurrencyKey, type StoredJobRow } from "./row.ts"

/**
 * A type's `onExpired` hook can keep a job whose retention has ended. The job is then retained for another period,
 * which is at least this many milliseconds.
 */
const MIN_EXTENSION_MILLIS = 1_000

/**
 * A dead dependent can need a result forever. So that a short retention does not cause a write every second, the period
 * of such a parent is at least its age, up to this many milliseconds.
 */
const MAX_BACKOFF_MILLIS = 3_600_000

/** Removes a job in any state. If the job is running, its lease is revoked. */
export const removeJob = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow): Effect.Effect<void> => {
  if (row.state === "running") deferredWrites(jobScope.tx).notify(jobScope.keys.revokedWatchKey)
  const { body, parents, state } = row
  // An ended job has already propagated its outcome.
  const propagate = hasEnded(state)
    ? Effect.void
    : propagateOutcome(jobScope, id, row, { state: "removed", error: "", body })
  const clearLinks = parents === undefined ? Effect.void : clearParentLinks(jobScope, id)
  // The row is written last, because that clears the data that the `onEnded` hook reads.
  return Effect.flatMap(Effect.andThen(propagate, clearLinks), () => writeJobAndResumeKey(jobScope, id, row, undefined))
}

/**
 * Like `removeJob`, but sends no `onEnd` message, and accepts a row that is missing or damaged. It is for a job whose
 * work is being discarded, as in the purge of a server. The `onEnded` hook does not run either, because it would start
 * the next side effect that the purged server has requested.
 */
export const eraseJob = Effect.fnUntraced(function*({ keys, model, tx }: JobScope, id: Tuple.Element) {
  const jobScope = { keys, model: { ...model, onEnded: undefined }, tx }
  const row = yield* tryLoad(jobScope, id)
  if (row === "unreadable") yield* removeDamaged(jobScope, id, (yield* tx.get(keys.job(id)))!)
  else if (row !== undefined) yield* removeJob(jobScope, id, { ...row, onEnd: undefined })
})

/**
 * Removes a job whose retention has ended. `entry` is its key in the index of ended jobs. If that entry is an orphan,
 * clears only the entry.
 */
export const removeEnded = Effect.fnUntraced(
  function*(jobScope: JobScope, id: Tuple.Element, row: StoredJobRow | undefined, entry: Uint8Array, state: State) {
    const { keys, model: { onExpired, retentionMillis, type }, tx } = jobScope
    if (!row || !isCurrentIndexKey(keys, id, row, entry)) return yield* clearOrphan(jobScope, entry, state)
    const check = onExpired ?? (hasLargeResult(row) ? checkResultReaders : undefined)
    const next = check === undefined ? "remove" : yield* check(jobScope, id)
    if (next === "remove") {
      yield* countOnCommit(tx, type, "removed", 1)
      return yield* removeJob(jobScope, id, row)
    }
    const ageMillis = check === onExpired ? 0 : Math.min(tx.timeMillis - row.addedAt, MAX_BACKOFF_MILLIS)
    const minExtensionMillis = Math.max(MIN_EXTENSION_MILLIS, Math.floor(ageMillis))
    const endedAt = tx.timeMillis + Math.max(0, minExtensionMillis - retentionMillis)
    if (next === "keep") writeJob(jobScope, id, row, { ...row, endedAt })
  }
)

/**
 * Removes a job whose row is damaged, with its data and its lease. If the row's concurrency key can still be
 * read, that key's running count is corrected. Other index entries become orphans and are cleared later (`indexes.ts`).
 */
export const removeDamaged = Effect.fnUntraced(function*(jobScope: JobScope, id: Tuple.Element, bytes: Uint8Array) {
  const { keys, tx } = jobScope
  const concurrencyKey = salvageConcurrencyKey(bytes)
  const wasRunning = yield* removeFromLeases(jobScope, id)
  notifyChange(tx, keys, id)
  yield* resolveDependentsOfDamaged(jobScope, id)
  yield* clearParentLinks(jobScope, id)
  removeRow(tx, keys.job(id))
  JobChunks.of(keys).clear(tx, [id])
  FailingJobs.of(keys).clear(tx, [id])
  if (!wasRunning) return
  tx.add(keys.transition("running", "none"), Counters.PLUS_ONE)
  deferredWrites(tx).notify(keys.revokedWatchKey)
  countRun(jobScope, concurrencyKey, -1)
  if (concurrencyKey !== undefined) yield* resumeAfterRun(jobScope, concurrencyKey)
})
