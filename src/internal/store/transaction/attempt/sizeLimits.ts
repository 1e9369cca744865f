/**
 * The limits on the size of a key, a value and a transaction. A check that does not pass fails the attempt.
 *
 * An attempt's size counts keys (with a fixed allowance for the tenant prefix), values and both ends of every conflict
 * range. The limit is checked on every write, so no store receives an oversized transaction.
 */
import {
  KEY_LIMIT_BYTES,
  KEY_PREFIX_ALLOWANCE_BYTES,
  TRANSACTION_LIMIT_BYTES,
  VALUE_LIMIT_BYTES
} from "../../../../Backend.ts"
import * as BackendError from "../../../../BackendError.ts"
import { SPLIT_ADVICE } from "../failures/failures.ts"

/** Maximum number of user versions in one transaction. The user version of a versionstamp has two bytes. */
const MAX_USER_VERSIONS = 65_535

/** FoundationDB appends the versionstamp's offset to the value, and these bytes count towards the value limit. */
export const STAMP_POSITION_BYTES = 4

export interface SizedAttempt {
  readonly prefix: Uint8Array
  size: number
  fail(reason: BackendError.Reason): void
}

export type SizedValue = Pick<Uint8Array, "length">

export const keySize = (tx: SizedAttempt, key: Uint8Array): number =>
  Math.max(0, key.length - tx.prefix.length) + KEY_PREFIX_ALLOWANCE_BYTES

/** The size of both ends of the range that contains only `key`. Its end is one byte longer than the key. */
export const keyRangeSize = (tx: SizedAttempt, key: Uint8Array): number => 2 * keySize(tx, key) + 1

/** The size of a write, including its write conflict. */
export const writeSize = (tx: SizedAttempt, key: Uint8Array, value: SizedValue): number =>
  keySize(tx, key) + value.length + keyRangeSize(tx, key)

export const checkKeySize = (tx: SizedAttempt, key: Uint8Array): boolean => {
  const length = keySize(tx, key)
  if (length <= KEY_LIMIT_BYTES) return true
  const bytes = length - KEY_PREFIX_ALLOWANCE_BYTES
  const limit = KEY_LIMIT_BYTES - KEY_PREFIX_ALLOWANCE_BYTES
  const message = `a key of ${bytes} bytes exceeds the limit of ${limit} bytes. Shorten its elements`
  tx.fail(new BackendError.EntryTooLarge({ message }))
  return false
}

export const checkValueSize = (tx: SizedAttempt, value: SizedValue, reservedBytes: number): boolean => {
  const limit = VALUE_LIMIT_BYTES - reservedBytes
  if (value.length <= limit) return true
  const message = `a value of ${value.length} bytes exceeds the limit of ${limit} bytes. Split it over several keys`
  tx.fail(new BackendError.EntryTooLarge({ message }))
  return false
}

export const checkUserVersion = (tx: SizedAttempt, userVersion: number): void => {
  if (userVersion < MAX_USER_VERSIONS) return
  const message = `a transaction can enqueue at most ${MAX_USER_VERSIONS} messages or jobs. ${SPLIT_ADVICE}`
  tx.fail(new BackendError.TransactionTooLarge({ message }))
}

export const addSize = (tx: SizedAttempt, bytes: number): void => {
  tx.size += bytes
  if (tx.size <= TRANSACTION_LIMIT_BYTES) return
  const problem = `the transaction exceeds the limit of ${TRANSACTION_LIMIT_BYTES} bytes`
  tx.fail(new BackendError.TransactionTooLarge({ message: `${problem}. ${SPLIT_ADVICE}` }))
}
