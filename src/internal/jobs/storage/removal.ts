/**
 * Jobs that go, as steps of a transaction: what the indexes hold of them follows from their rows, as in indexes.ts. Of a
 * job whose row is damaged only what its id leads to can be found.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import * as Counters from "../../encoding/counters.ts"
import type { State } from "../definition/layout.ts"
import type { JobScope } from "../definition/model.ts"
import { deferredWrites } from "./deferredWrites.ts"
import { clearParentLinks, resolveDependentsOfDamaged, propagateOutcome } from "./dependents.ts"
import { writeJobAndUnpark, clearZeroRunningCount, clearOrphan, isCurrentIndexKey, unpark } from "./indexes.ts"
import { hasEnded } from "./parents.ts"
import { salvageConcurrencyKey, type StoredJobRow } from "./row.ts"

/** A job is gone, whoever holds it. */
export const removeJob = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow): Effect.Effect<void> => {
  if (row.state === "running") deferredWrites(jobScope.tx).notify(jobScope.keys.revokedWatchKey)
  const { body, parents, state } = row
  // one that had ended has told of that
  const propagate = hasEnded(state) ? Effect.void : propagateOutcome(jobScope, id, row, { state: "removed", error: "", body })
  const clearLinks = parents === undefined ? Effect.void : clearParentLinks(jobScope, id)
  return Effect.andThen(Effect.andThen(propagate, clearLinks), writeJobAndUnpark(jobScope, id, row, undefined))
}

/** The job of an entry of `ended` is gone, or the entry, if it is no job's (indexes.ts, 4). */
export const removeEnded = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow | undefined,
  entry: Uint8Array,
  state: State
): Effect.Effect<void> =>
  isCurrentIndexKey(jobScope.keys, id, row, entry) ? removeJob(jobScope, id, row!) : clearOrphan(jobScope, entry, state)

/**
 * A job whose row is damaged is gone, and what of it can be found without its row: its data, its activity entry, and the
 * place of its key if the row still tells the key. Other entries are left to who meets them (indexes.ts, 4).
 */
export const removeDamaged = Effect.fnUntraced(function*(jobScope: JobScope, id: Tuple.Element, bytes: Uint8Array) {
  const { keys, model, tx } = jobScope
  const concurrencyKey = salvageConcurrencyKey(bytes)
  const writes = deferredWrites(tx)
  yield* writes.loadLease(keys, id)
  const wasRunning = writes.storedStamp(keys, id) !== undefined
  writes.updateLease(keys, id, false)
  writes.notify(keys.changedWatchKey)
  yield* resolveDependentsOfDamaged(jobScope, id)
  yield* clearParentLinks(jobScope, id)
  tx.clear(keys.job(id))
  const chunks = keys.chunkRange(id)
  tx.clearRange(chunks.begin, chunks.end)
  if (wasRunning) {
    tx.add(keys.transition("running", "none"), Counters.PLUS_ONE)
    writes.notify(keys.revokedWatchKey)
    if (model.maxRunning !== Infinity) writes.notify(keys.pendingWatchKey)
    if (concurrencyKey !== undefined) {
      tx.add(keys.runningCount(concurrencyKey), Counters.MINUS_ONE)
      yield* clearZeroRunningCount(jobScope, concurrencyKey)
    }
  }
  // parked ones of the key waited for it, wherever it was
  if (concurrencyKey !== undefined) yield* unpark(jobScope, concurrencyKey)
})
