/**
 * What programs pass to the operations of a transaction, checked: keys and ranges as packed bytes, values as bytes of
 * their own. What cannot be used fails the try with `InvalidArgument`, which names the operation, and comes back as
 * `undefined`.
 */
import { InvalidArgument } from "../../BackendError.ts"
import * as Tuple from "../../Tuple.ts"
import { formatThrownMessage } from "../diagnostics/formatError.ts"
import { formatValue } from "../diagnostics/formatValue.ts"
import type { Attempt } from "./attempt.ts"

const failInvalid = (tx: Attempt, operation: string, problem: string): undefined => {
  tx.fail(new InvalidArgument({ message: `${operation}: ${problem}` }))
  return undefined
}

/** The packed key of a user's tuple. */
export const packKey = (tx: Attempt, operation: string, key: Tuple.Tuple): Uint8Array | undefined => {
  if (!Array.isArray(key)) return failInvalid(tx, operation, "the key must be an array of tuple elements")
  try {
    return Tuple.pack(key, tx.keyspace.userPrefix)
  } catch (cause) {
    return failInvalid(tx, operation, formatThrownMessage(cause))
  }
}

/** The bounds of a user's range. */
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

/** A value's own bytes: whoever wrote it may change what it passed (a `Buffer`'s `slice` would share the memory). */
export const checkValue = (tx: Attempt, operation: string, value: unknown): Uint8Array | undefined =>
  value instanceof Uint8Array ? new Uint8Array(value) : failInvalid(tx, operation, "the value must be a Uint8Array")

/** The options of a read, with their defaults. */
interface ReadOptions {
  readonly limit: number
  readonly reverse: boolean
  readonly snapshot: boolean
}

/** The options of a read that a program passed. */
export const checkReadOptions = (
  tx: Attempt,
  operation: string,
  options: Partial<{ readonly [K in keyof ReadOptions]: ReadOptions[K] | undefined }> | undefined
): ReadOptions | undefined => {
  if (options !== undefined && (typeof options !== "object" || options === null)) {
    return failInvalid(tx, operation, `the options must be an object, not ${formatValue(options)}`)
  }
  const { limit = Infinity, reverse = false, snapshot = false } = options ?? {}
  if (limit !== Infinity && !(Number.isInteger(limit) && limit >= 0)) {
    return failInvalid(tx, operation, `the limit must be a whole number from zero, not ${formatValue(limit)}`)
  }
  if (typeof reverse !== "boolean") return failInvalid(tx, operation, `reverse must be true or false`)
  if (typeof snapshot !== "boolean") return failInvalid(tx, operation, `snapshot must be true or false`)
  return { limit, reverse, snapshot }
}

/** A tuple with one incomplete versionstamp, packed behind a prefix if one is given. */
export const packVersionstamped = (
  tx: Attempt,
  operation: string,
  tuple: Tuple.Tuple,
  prefix?: Uint8Array
): Tuple.Versionstamped | undefined => {
  try {
    return Tuple.packVersionstamped(tuple, prefix)
  } catch (cause) {
    return failInvalid(tx, operation, formatThrownMessage(cause))
  }
}
