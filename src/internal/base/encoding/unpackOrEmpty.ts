/** Decodes stored tuples, which may be damaged. */
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"

/** Unpacks the elements that follow `prefix`. Returns no elements if the bytes are not a valid tuple. */
export const unpackOrEmpty = (bytes: Uint8Array, prefix?: Uint8Array): Tuple.Tuple =>
  Result.getOrElse(Tuple.unpackResult(bytes, prefix?.length), () => [])
