/** The range that contains only one key, as a read or a write of that key needs for its conflicts. */
import type { KeyRange } from "../../../Tuple.ts"
import { concat, toLatin1 } from "./bytes.ts"

/** Returns the smallest key that is greater than `key`. */
export const keyAfter = (key: Uint8Array): Uint8Array => {
  const out = new Uint8Array(key.length + 1)
  out.set(key)
  return out
}

const ZERO = Uint8Array.of(0)

/**
 * A range that contains exactly one key. `end` is computed on demand, because most callers only need `latin1`. It may be
 * pooled memory (`allocUnsafe` in `bytes.ts`).
 */
export class SingleKeyRange implements KeyRange {
  readonly begin: Uint8Array
  readonly latin1: string

  constructor(key: Uint8Array, latin1: string) {
    this.begin = key
    this.latin1 = latin1
  }

  get end(): Uint8Array {
    return concat(this.begin, ZERO)
  }
}

export const singleKeyRange = (key: Uint8Array): SingleKeyRange => new SingleKeyRange(key, toLatin1(key))
