/** Describes reads as plain data, so that a transaction can collect several and prefetch them in one round trip. */
import type { KeyRange } from "../../../../Backend.ts"

export interface RangeRead extends KeyRange {
  readonly limit: number
  readonly reverse: boolean
}

/** The read of a key or of a range. */
export type Read = Uint8Array | RangeRead
