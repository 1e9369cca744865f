/**
 * Decides what an execution's changes of status mean for its _place_ under `maxInProgressPerConcurrencyKey`
 * (`jobs/storage/places.ts`). A _waiter_ is an execution whose job is in the lane `new`, and so begins only with a free place.
 *
 * Tools and other versions of the application do not know a workflow's limits, so these functions go by stored rows.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { fitToKey } from "../../executions/fitToKey.ts"
import type { Lane } from "../../jobs/definition/lanes.ts"
import type { JobScope, PlaceRules } from "../../jobs/definition/model.ts"
import { freePlace, hasPlace, readDeclaredLimit } from "../../jobs/storage/places.ts"
import { decodeRow } from "../../jobs/storage/row.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../store/transaction/operations/chunks.ts"
import { type Address, decodeEntry, isUnfinished, keyOf, peekState, type State } from "./layout.ts"

const concurrencyKeyIn = (state: State | undefined): Tuple.Element | undefined =>
  state?.concurrencyKey && Tuple.unpack(state.concurrencyKey)[0]

/** Frees the place of an execution that ends or is removed, if it has one. */
export const freePlaceOf = (jobScope: JobScope, { id }: Address, state: State | undefined): Effect.Effect<void> => {
  const key = concurrencyKeyIn(state)
  return key === undefined ? Effect.void : freePlace(jobScope, key, id)
}

export const isWaiter = (jobScope: JobScope, { id }: Address): Effect.Effect<boolean> =>
  Effect.mapEager(
    allReads([jobScope.tx.get(jobScope.keys.job(fitToKey(id))), readDeclaredLimit(jobScope)]),
    ([bytes, limit]) => {
      const job = bytes && limit !== undefined ? decodeRow(bytes) : undefined
      return job?.state === "pending" && job.lane === "new" && job.concurrencyKey !== undefined
    }
  )

/**
 * Returns the lane of an execution that is retried. One that has kept its place must not queue behind those that wait
 * for that place. One without a place goes to the end of the queue. `usual` applies if the workflow has no places.
 */
export const readLaneOfRetry = (
  jobScope: JobScope,
  { id }: Address,
  state: State,
  usual: Lane
): Effect.Effect<Lane> => {
  const key = concurrencyKeyIn(state)
  if (key === undefined) return Effect.succeed(usual)
  return Effect.map(allReads([hasPlace(jobScope, key, id), readDeclaredLimit(jobScope)]), ([isHolder, limit]) => {
    if (isHolder) return "woken"
    return limit === undefined ? usual : "new"
  })
}

/** Returns whether an execution has ever run. The first run stores a mark, unless an eager start has stored `startedAt`. */
export const hasBegun = Effect.fnUntraced(function*(tx: Attempt, address: Address) {
  const markRows = keyOf(tx, address, "history", ["turn"])
  if ((yield* tx.getRange(markRows, Ranges.endOf(markRows), { limit: 1, snapshot: true })).length > 0) return true
  const payload = yield* Chunks.read(tx, keyOf(tx, address, "history", ["payload"]), "snapshot")
  return payload !== undefined && decodeEntry(payload)?.startedAt !== undefined
})

/**
 * Returns the rules by which a worker's claims give out places. An execution without a place can be claimed outside
 * the lane `new`, because code without the limit has queued it:
 *
 * - If it has begun, it takes a place even above the limit, because it must not stop halfway.
 * - If it has never run or was retried, it must wait for a place.
 * - If it has ended or is terminated, its run has no effect, and needs no place.
 */
export const placeRulesOf = (workflow: string, limit: number): PlaceRules => ({
  limit,
  readNeed: (tx, id) => {
    const address = { workflow, id: String(id) }
    return Effect.map(allReads([peekState(tx, address), hasBegun(tx, address)]), ([state, isBegun]) => {
      if (!isUnfinished(state) || state.isTerminated) return "none"
      const isRetried = state.isResumed && state.isUnderWay !== true
      return isBegun && !isRetried ? "take" : "wait"
    })
  }
})
