/** Reads as values, so that a transaction can send several together. */
import type { KeyRange, KeyValue } from "../../../../Backend.ts"

export interface RangeRead extends KeyRange {
  readonly limit: number
  readonly reverse: boolean
}

/** The read of a key or of a range. */
export type Read = Uint8Array | RangeRead

export type ReadResult = Uint8Array | undefined | ReadonlyArray<KeyValue>
