/** Counts a cached state in the budget of the process. */
import * as StateCodec from "../../../StateCodec.ts"
import { CacheEntry } from "../../base/runtime/cacheBudget.ts"
import { valueBytes } from "../../base/runtime/valueSize.ts"
import { OutdatedState, type ServerRecord } from "../storage/state.ts"

/** What an activation, or an entry of the `callTx` cache, takes besides its state. */
export const ENTRY_BYTES = 5_000

/** The share by which a state's stored size must change before all its parts are measured again. */
const REMEASURE_SHARE = 1 / 8

/** The assumed ratio of heap to stored size for the encoded result of a migration. */
const DRAFT_FACTOR = 10

export class StateEntry<A> extends CacheEntry<A> {
  #measuredSize = 0
  #measuredBytes = 0

  useState(cached: ServerRecord | undefined, otherBytes: number): void {
    const stateBytes = cached === undefined ? 0 : this.#estimate(cached)
    const packedBytes = cached?.header.packedState?.length ?? 0
    this.use(stateBytes + packedBytes + otherBytes)
  }

  #estimate({ state, stored }: ServerRecord): number {
    if (stored === undefined) return 0
    if (Math.abs(stored.size - this.#measuredSize) > REMEASURE_SHARE * this.#measuredSize) {
      this.#measuredSize = stored.size
      this.#measuredBytes = stored instanceof OutdatedState
        ? valueBytes(state, stored.size) + DRAFT_FACTOR * stored.size
        : StateCodec.heapBytes(stored)
    }
    return this.#measuredBytes
  }
}
