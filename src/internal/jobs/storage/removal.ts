/**
 * Jobs that go, as steps of a transaction: what the indexes hold of them follows from their rows, as in indexes.ts. Of a
 * job whose row is damaged only what its id leads to can be found.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import * as Counters from "../../encoding/counters.ts"
import type { State } from "../definition/layout.ts"
import type { JobScope } from "../definition/model.ts"
import { touchedOf } from "./deferredWrites.ts"
import { forget, tellOfDamage, tellOfEnd } from "./dependents.ts"
import { changeAndUnpark, clearHeld, clearOrphan, isEntryOf, unpark } from "./indexes.ts"
import { hasEnded } from "./parents.ts"
import { keyOfDamaged, type Row } from "./row.ts"

/** A job is gone, whoever holds it. */
export const removeJob = (jobScope: JobScope, id: Tuple.Element, row: Row): Effect.Effect<void> => {
  if (row.state === "running") touchedOf(jobScope.tx).ring(jobScope.keys.revokedWatchKey)
  const { body, parents, state } = row
  // one that had ended has told of that
  const told = hasEnded(state) ? Effect.void : tellOfEnd(jobScope, id, row, { state: "removed", error: "", body })
  const forgot = parents === undefined ? Effect.void : forget(jobScope, id)
  return Effect.andThen(Effect.andThen(told, forgot), changeAndUnpark(jobScope, id, row, undefined))
}

/** The job of an entry of `ended` is gone, or the entry, if it is no job's (indexes.ts, 4). */
export const removeEnded = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: Row | undefined,
  entry: Uint8Array,
  state: State
): Effect.Effect<void> =>
  isEntryOf(jobScope.keys, id, row, entry) ? removeJob(jobScope, id, row!) : clearOrphan(jobScope, entry, state)

/**
 * A job whose row is damaged is gone, and what of it can be found without its row: its data, its activity entry, and the
 * place of its key if the row still tells the key. Other entries are left to who meets them (indexes.ts, 4).
 */
export const removeDamaged = Effect.fnUntraced(function*(jobScope: JobScope, id: Tuple.Element, bytes: Uint8Array) {
  const { keys, model, tx } = jobScope
  const key = keyOfDamaged(bytes)
  const touched = touchedOf(tx)
  yield* touched.prepare(keys, id)
  const wasRunning = touched.storedEntry(keys, id) !== undefined
  touched.mark(keys, id, false)
  touched.ring(keys.changedWatchKey)
  yield* tellOfDamage(jobScope, id)
  yield* forget(jobScope, id)
  tx.clear(keys.job(id))
  const pieces = keys.chunkRange(id)
  tx.clearRange(pieces.begin, pieces.end)
  if (wasRunning) {
    tx.add(keys.transition("running", "none"), Counters.PLUS_ONE)
    touched.ring(keys.revokedWatchKey)
    if (model.maxRunning !== Infinity) touched.ring(keys.pendingWatchKey)
    if (key !== undefined) {
      tx.add(keys.runningCount(key), Counters.MINUS_ONE)
      yield* clearHeld(jobScope, key)
    }
  }
  // parked ones of the key waited for it, wherever it was
  if (key !== undefined) yield* unpark(jobScope, key)
})
