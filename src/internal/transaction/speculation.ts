/**
 * Guesses: reads that a store across a network answers with what is likely, and checks with the next message that the try
 * sends anyway (`Guesses` in `Backend.ts`).
 *
 * 1. Only the first try of a transaction guesses, and none in strict mode.
 * 2. A try that has guessed and fails, for whatever reason but an unknown commit, has not been: it is not counted, nobody hears
 *    of it, and the same try is made again without guesses. So no error is ever that of a guess.
 * 3. Whoever guesses does so where it would have been right many times in a row.
 */
import type { KeyRange } from "../../Backend.ts"
import type { Attempt } from "./attempt.ts"

/** So often in a row a guess would have been right before it is made (3). */
export const MIN_HIT_STREAK = 8

/** Says what a read that follows is likely to find: nothing in a range, or the value of a key. */
export const speculate = (tx: Attempt, range: KeyRange, value: Uint8Array | undefined): void => {
  if (tx.maySpeculate && tx.driver.speculativeReads?.assume(range, value) === true) tx.hasSpeculated = true
}
