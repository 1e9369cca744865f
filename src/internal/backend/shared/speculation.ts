/** What a driver's transaction has guessed (`Guesses` in `Backend.ts`), and the reads that this answers. Owner: the transaction. */
import type { KeyRange } from "../../../Backend.ts"
import { BackendError, Conflict } from "../../../BackendError.ts"
import { equalsBytes } from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"

/** That a range is empty, or the value of the one key that it is. */
export interface SpeculativeRead {
  readonly range: KeyRange
  readonly value: Uint8Array | undefined
}

/** By the texts of their first keys. */
type SpeculativeReadsByKey = ReadonlyMap<string, SpeculativeRead>

/** The guess that says what a key holds, if there is one. */
export const findSpeculativeRead = (reads: SpeculativeReadsByKey | undefined, key: Uint8Array): SpeculativeRead | undefined =>
  reads?.get(Bytes.toText(key))

/** Whether exactly this range is guessed to be empty. */
export const isAssumedEmpty = (reads: SpeculativeReadsByKey | undefined, { begin, end }: KeyRange): boolean => {
  const read = findSpeculativeRead(reads, begin)
  return read !== undefined && read.value === undefined && equalsBytes(read.range.end, end)
}

/** What a try meets whose guess is wrong, or was not checked. */
export const speculationConflictError = (): BackendError =>
  new BackendError({ reason: new Conflict({ message: "what this try guessed may not be so: run it again" }) })
