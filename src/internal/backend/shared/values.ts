/** What all drivers need to know about stored values. */
import { equalsBytes } from "../../../Tuple.ts"

/** The size of a commit's versionstamp (see `Mutation` in `Backend.ts`). */
export const VERSIONSTAMP_BYTES = 10

/** Returns whether two values have equal bytes or are both absent. */
export const sameValue = (a: Uint8Array | undefined, b: Uint8Array | undefined): boolean =>
  a === b || (a !== undefined && b !== undefined && equalsBytes(a, b))
