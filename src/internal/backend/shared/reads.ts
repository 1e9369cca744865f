/** Reads as values, so that a transaction can send several together. */
import type * as Effect from "effect/Effect"
import type { KeyRange, KeyValue } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"

export interface RangeRead extends KeyRange {
  readonly limit: number
  readonly reverse: boolean
}

/** The read of a key or of a range. */
export type Read = Uint8Array | RangeRead

export type ReadResult = Uint8Array | undefined | ReadonlyArray<KeyValue>

/** A driver transaction that makes several reads as one operation. With any other, each read needs a fiber. */
export interface GroupReader {
  /** Returns the results in the order of the reads. */
  readonly readAll: (reads: ReadonlyArray<Read>) => Effect.Effect<ReadonlyArray<ReadResult>, BackendError>
}
