/**
 * Saves the round trip of a read whose result is almost certain, such as that of a key that is nearly always absent.
 * The caller predicts the result with `speculate`, and then reads as usual. A remote store's driver answers with the
 * prediction at once, and checks it together with the attempt's next request (`speculativeReads` in `Backend.ts`).
 *
 * The body may thus run on a wrong value. These rules keep that harmless and rare:
 *
 * 1. Only the first attempt of a transaction speculates, and never in strict mode, which runs each body twice.
 * 2. If an attempt that speculated fails for any reason except an unknown commit result, the failure does not count as
 *    an attempt and is not reported. The attempt is repeated without speculation, so a wrong prediction never causes a
 *    visible error.
 * 3. A caller speculates only on a key that is almost always absent, on a row for which it holds a lease, or after its
 *    prediction has matched the real read at least `MIN_HIT_STREAK` times in a row.
 */
import type { KeyRange } from "../../../../Backend.ts"
import type { Attempt } from "../attempt/attempt.ts"

/** Number of consecutive correct predictions required before a caller speculates. */
export const MIN_HIT_STREAK = 8

/** The arguments of `speculate`, for a prediction that one transaction makes for a later one. */
export interface Prediction {
  readonly range: KeyRange
  readonly value: Uint8Array | undefined
}

/** Predicts the result of a following read: the value of a key, or `undefined` for an empty range. */
export const speculate = (tx: Attempt, range: KeyRange, value: Uint8Array | undefined): void => {
  if (tx.maySpeculate && tx.driver.speculativeReads?.assume(range, value) === true) tx.hasSpeculated = true
}
