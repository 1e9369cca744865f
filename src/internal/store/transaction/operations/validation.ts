/**
 * Validates and encodes the arguments that the application passes to `Transaction` operations. For an invalid argument,
 * each function fails the attempt with an `InvalidArgument` that names the operation, and returns `undefined`.
 */
import { InvalidArgument } from "../../../../BackendError.ts"
import * as Tuple from "../../../../Tuple.ts"
import { formatThrownMessage } from "../../../base/diagnostics/formatError.ts"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import { packStampedTuple } from "../../../base/encoding/tuple/writer.ts"
import { findUnknownOption } from "../../../base/options/unknownOptions.ts"
import { isBytes } from "../../../base/platform/realms.ts"
import type { Attempt } from "../attempt/attempt.ts"
import { UnencodableKey } from "../failures/failures.ts"

const failInvalid = (tx: Attempt, operation: string, problem: string, Reason = InvalidArgument): undefined => {
  tx.fail(new Reason({ message: `${operation}: ${problem}` }))
  return undefined
}

/** Packs a tuple into a key under the user prefix. */
export const packKey = (tx: Attempt, operation: string, key: Tuple.Tuple): Uint8Array | undefined => {
  if (!Array.isArray(key)) return failInvalid(tx, operation, "the key must be an array of tuple elements")
  try {
    return Tuple.pack(key, tx.keyspace.userPrefix)
  } catch (cause) {
    return failInvalid(tx, operation, formatThrownMessage(cause), UnencodableKey)
  }
}

/** Packs a tuple prefix, or a pair of tuples, into a key range under the user prefix. */
export const packRange = (
  tx: Attempt,
  operation: string,
  range: Tuple.Tuple | { readonly begin: Tuple.Tuple; readonly end: Tuple.Tuple }
): Tuple.KeyRange | undefined => {
  if (Array.isArray(range)) {
    const begin = packKey(tx, operation, range)
    return begin === undefined ? undefined : Tuple.range([], begin)
  }
  if (typeof range !== "object" || range === null) {
    return failInvalid(tx, operation, "the range must be a tuple, or an object with begin and end")
  }
  const { begin, end } = range as { readonly begin: Tuple.Tuple; readonly end: Tuple.Tuple }
  const low = packKey(tx, operation, begin)
  const high = low === undefined ? undefined : packKey(tx, operation, end)
  return low === undefined || high === undefined ? undefined : { begin: low, end: high }
}

/** Returns a copy of the value, because the caller may mutate it later. `slice` would not copy a `Buffer`. */
export const checkValue = (tx: Attempt, operation: string, value: unknown): Uint8Array | undefined =>
  isBytes(value) ? new Uint8Array(value) : failInvalid(tx, operation, "the value must be a Uint8Array")

interface ReadOptions {
  readonly limit: number
  readonly reverse: boolean
  readonly snapshot: boolean
}

/** Validates read options and applies their defaults. */
export const checkReadOptions = (
  tx: Attempt,
  operation: string,
  options: Partial<{ readonly [K in keyof ReadOptions]: ReadOptions[K] | undefined }> | undefined
): ReadOptions | undefined => {
  if (options !== undefined && (typeof options !== "object" || options === null)) {
    return failInvalid(tx, operation, `the options must be an object, not ${formatArgument(options)}`)
  }
  const unknown = options && findUnknownOption(options, ["limit", "reverse", "snapshot"])
  if (unknown !== undefined) return failInvalid(tx, operation, `${unknown.option} ${unknown.problem}`)
  const { limit = Infinity, reverse = false, snapshot = false } = options ?? {}
  if (limit !== Infinity && !(Number.isInteger(limit) && limit >= 0)) {
    return failInvalid(tx, operation, `the limit must be a non-negative integer, not ${formatArgument(limit)}`)
  }
  if (typeof reverse !== "boolean") return failInvalid(tx, operation, `reverse must be true or false`)
  if (typeof snapshot !== "boolean") return failInvalid(tx, operation, `snapshot must be true or false`)
  return { limit, reverse, snapshot }
}

/** Packs a tuple that contains one incomplete versionstamp, under `prefix` if it is given. */
export const packVersionstamped = (
  tx: Attempt,
  operation: string,
  tuple: Tuple.Tuple,
  prefix?: Uint8Array
): ReturnType<typeof packStampedTuple> | undefined => {
  try {
    return packStampedTuple(tuple, prefix)
  } catch (cause) {
    return failInvalid(tx, operation, formatThrownMessage(cause), UnencodableKey)
  }
}
