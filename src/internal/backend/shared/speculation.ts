/**
 * Lookups in a transaction's speculative reads, shared by the drivers that support them. A _speculative read_ saves a
 * round trip: the library predicts a result, such as "the queue is empty", and the driver returns it at once and
 * validates it with its next request to the store (`SpeculativeReads` in `Backend.ts`).
 *
 * Owner: the transaction.
 */
import type { KeyRange } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { equalsBytes } from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { backendError } from "./errors.ts"

/** An assumption that a range is empty (`value` is `undefined`), or that a single-key range contains `value`. */
export interface SpeculativeRead {
  readonly range: KeyRange
  readonly value: Uint8Array | undefined
}

/** Keyed by the begin key of the range, as a latin1 string. */
type SpeculativeReadsByKey = ReadonlyMap<string, SpeculativeRead>

/** Returns the speculative read whose range begins at `key`, if there is one. */
export const findSpeculativeRead = (
  reads: SpeculativeReadsByKey | undefined,
  key: Uint8Array
): SpeculativeRead | undefined => reads?.get(Bytes.toLatin1(key))

/** Returns whether exactly this range is assumed to be empty. */
export const isAssumedEmpty = (reads: SpeculativeReadsByKey | undefined, { begin, end }: KeyRange): boolean => {
  const read = findSpeculativeRead(reads, begin)
  return read !== undefined && read.value === undefined && equalsBytes(read.range.end, end)
}

/** Creates the conflict error for an attempt whose speculative read was wrong or was not validated. */
export const speculationConflictError = (): BackendError =>
  backendError("Conflict", "a speculative read of this transaction attempt may be wrong. Retry the transaction")
