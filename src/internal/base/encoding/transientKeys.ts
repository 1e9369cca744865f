/**
 * Packs keys into pooled memory, which is faster to allocate (`allocUnsafe` in `bytes.ts`). Such a key keeps its whole
 * pool alive, so it must not outlive its transaction.
 */
import * as Bytes from "./bytes.ts"
import { escapeByte } from "./tuple/element.ts"
import { packTuple } from "./tuple/writer.ts"

const END_SUFFIX = Uint8Array.of(escapeByte)

/** Like `Tuple.pack`. */
export const packTransient = (tuple: unknown, prefix: Uint8Array): Uint8Array =>
  packTuple(tuple, prefix, Bytes.copyPrefix)

/** Like `endOf` in `tuple/ranges.ts`. */
export const transientEndOf = (packed: Uint8Array): Uint8Array => Bytes.concat(packed, END_SUFFIX)
