/** What a driver's transaction has guessed (`Guesses` in `Backend.ts`), and the reads that this answers. Owner: the transaction. */
import type { KeyRange } from "../../../Backend.ts"
import { BackendError, Conflict } from "../../../BackendError.ts"
import { equalsBytes } from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"

/** That a range is empty, or the value of the one key that it is. */
export interface Guess {
  readonly range: KeyRange
  readonly value: Uint8Array | undefined
}

/** By the texts of their first keys. */
type Guessed = ReadonlyMap<string, Guess>

/** The guess that says what a key holds, if there is one. */
export const guessAt = (guessed: Guessed | undefined, key: Uint8Array): Guess | undefined =>
  guessed?.get(Bytes.toText(key))

/** Whether exactly this range is guessed to be empty. */
export const isGuessedEmpty = (guessed: Guessed | undefined, { begin, end }: KeyRange): boolean => {
  const guess = guessAt(guessed, begin)
  return guess !== undefined && guess.value === undefined && equalsBytes(guess.range.end, end)
}

/** What a try meets whose guess is wrong, or was not checked. */
export const badGuess = (): BackendError =>
  new BackendError({ reason: new Conflict({ message: "what this try guessed may not be so: run it again" }) })
