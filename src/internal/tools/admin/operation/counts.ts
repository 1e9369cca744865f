/** Counts rows up to a limit, so that the cost of a count does not grow with the store. */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"

/** Maximum number of keys that are read for one count. */
export const MAX_COUNT = 1_000

/**
 * A count that stops at 1,000. If `isAtLeast` is true, the actual number is higher.
 *
 * @stability unstable
 */
export interface Count {
  readonly count: number
  readonly isAtLeast: boolean
}

/**
 * Converts a number of rows that were read with a limit of `MAX_COUNT + 1`. `isCut` makes even a smaller number a lower
 * bound, for a caller that has counted only some of the rows of a read that reached its limit.
 */
export const toCount = (rows: number, isCut = false): Count => ({
  count: Math.min(MAX_COUNT, rows),
  isAtLeast: isCut || rows > MAX_COUNT
})

export const countKeys = (tx: Attempt, prefix: Uint8Array): Effect.Effect<Count> => {
  const { begin, end } = Tuple.range([], prefix)
  return Effect.map(tx.getRange(begin, end, { limit: MAX_COUNT + 1, snapshot: true }), (rows) => toCount(rows.length))
}
