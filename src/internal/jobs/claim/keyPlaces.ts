/**
 * Keeps a claim within a workflow's `maxInProgressPerConcurrencyKey`, for one concurrency key (`storage/places.ts`).
 *
 * A claim first chooses its jobs, and then reads and starts them. So a chosen job of the lane `new` is only _promised_ a
 * place. An execution that has begun without the limit may take that place first, and the new one then goes on waiting.
 *
 * Owner: the claim's visit of the key.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { singleKeyRange } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { JobScope } from "../definition/model.ts"
import { currentOrder } from "../storage/commitOrder.ts"
import { writeJob } from "../storage/indexes.ts"
import { hasPlace, PlaceCounts, PlaceLimits, Places, takePlace } from "../storage/places.ts"
import type { StoredJobRow } from "../storage/row.ts"

export class KeyPlaces {
  /** The number of chosen jobs of the lane `new` that have neither started nor been given up. */
  promised = 0
  readonly #jobScope: JobScope
  readonly #key: Tuple.Element
  #limit = Infinity
  #used = 0

  /** The job type must have `places`. */
  constructor(jobScope: JobScope, key: Tuple.Element) {
    this.#jobScope = jobScope
    this.#key = key
  }

  read(): Effect.Effect<void> {
    const { keys, model, tx } = this.#jobScope
    const reads = allReads([
      PlaceCounts.of(keys).get(tx, [this.#key], "snapshot"),
      PlaceLimits.of(keys).get(tx, [this.#key], "snapshot")
    ])
    return Effect.mapEager(reads, ([used = 0, limit = model.places!.limit]) => {
      this.#used = used
      this.#limit = limit
    })
  }

  /** The number of further jobs that the claim may choose from the lane `new`. It is negative above the limit. */
  get room(): number {
    return this.#limit - this.#used - this.promised
  }

  /** Returns the store key that `admit` reads first. */
  keyOf(id: Tuple.Element): Uint8Array {
    return Places.of(this.#jobScope.keys).pack([this.#key, id])
  }

  /**
   * Gives a chosen job a place, unless it has one or needs none. If it must wait for one, it is `left` in the lane `new`,
   * or `moved` to the end of that lane.
   */
  *admit(id: Tuple.Element, row: StoredJobRow): Effect.fn.Return<"admitted" | "left" | "moved"> {
    const jobScope = this.#jobScope
    const { model, tx } = jobScope
    const isNew = row.lane === "new"
    const need = (yield* hasPlace(jobScope, this.#key, id))
      ? "none"
      : isNew
      ? "take"
      : yield* model.places!.readNeed(tx, id)
    if (need === "wait") {
      const position = { order: yield* currentOrder(tx), scheduledAt: tx.timeMillis, sequence: tx.nextUserVersion() }
      writeJob(jobScope, id, row, { ...row, ...position, lane: "new" })
      return "moved"
    }
    if (need === "take") {
      if (isNew && this.#used >= this.#limit) return "left"
      if (isNew) this.addReadConflicts()
      takePlace(jobScope, this.#key, id)
      this.#used++
    }
    if (isNew) this.promised--
    return "admitted"
  }

  /** Makes the claim conflict with whatever changes the number of free places. */
  addReadConflicts(): void {
    const { keys, tx } = this.#jobScope
    if (this.#limit < Infinity) tx.addReadConflict(singleKeyRange(PlaceCounts.of(keys).pack([this.#key])))
    tx.addReadConflict(singleKeyRange(PlaceLimits.of(keys).pack([this.#key])))
  }
}
