/** What all drivers need to know about stored values and versionstamps. */
import type { Mutation } from "../../../Backend.ts"
import { equalsBytes } from "../../../Tuple.ts"
import { toLatin1 } from "../../base/encoding/bytes.ts"

/** The size of a commit's versionstamp (see `Mutation` in `Backend.ts`). */
export const VERSIONSTAMP_BYTES = 10

/** Returns whether two values have equal bytes or are both absent. */
export const sameValue = (a: Uint8Array | undefined, b: Uint8Array | undefined): boolean =>
  a === b || (a !== undefined && b !== undefined && equalsBytes(a, b))

export type VersionstampedKey = Extract<Mutation, { readonly op: "versionstampedKey" }>

const MAX_VERSIONSTAMP = "\xff".repeat(VERSIONSTAMP_BYTES)

/** Returns the range of the keys that a versionstamped key can become with `minStamp` or a later versionstamp. */
export const versionstampedKeyRange = (
  { key, position }: VersionstampedKey,
  minStamp = "\0".repeat(VERSIONSTAMP_BYTES)
): readonly [begin: string, end: string] => {
  const keyString = toLatin1(key)
  const before = keyString.slice(0, position)
  const after = keyString.slice(position + VERSIONSTAMP_BYTES)
  return [before + minStamp + after, `${before}${MAX_VERSIONSTAMP}${after}\0`]
}
