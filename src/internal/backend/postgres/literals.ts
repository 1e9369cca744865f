/**
 * Formats values as SQL literals. A commit, and the first read of a transaction, send several statements in one
 * query, and such a query cannot have bind parameters.
 *
 * Bytes are written in hexadecimal and numbers in decimal, so user data is never parsed as SQL. The `E` prefix gives
 * backslashes the same meaning under every PostgreSQL setting. Array literals are untyped and take the type of the
 * function parameter.
 */
import * as Bytes from "../../encoding/bytes.ts"

/** The empty array. */
export const EMPTY = "'{}'"

export const bytea = (bytes: Uint8Array): string => `E'\\\\x${Bytes.toHex(bytes)}'::bytea`

/** Formats a `bytea[]` literal. `undefined` becomes NULL. */
export const byteas = (values: ReadonlyArray<Uint8Array | undefined>): string => {
  if (values.length === 0) return EMPTY
  let text = ""
  for (const value of values) text += value === undefined ? ",NULL" : `,"\\\\\\\\x${Bytes.toHex(value)}"`
  return `E'{${text.slice(1)}}'`
}

export const ints = (values: ReadonlyArray<number>): string => `'{${values.join()}}'`

/** Formats a `bigint[]` literal. `undefined` becomes NULL. */
export const bigints = (values: ReadonlyArray<bigint | undefined>): string =>
  `'{${values.map((value) => value === undefined ? "NULL" : String(value)).join()}}'`

export const booleans = (values: ReadonlyArray<boolean>): string =>
  `'{${values.map((value) => value ? "t" : "f").join()}}'`

/** Quotes an identifier, which may contain any characters. */
export const identifier = (name: string): string => `"${name.replaceAll("\"", "\"\"")}"`

/** Quotes a string. The string must not contain a backslash. */
export const text = (value: string): string => `'${value.replaceAll("'", "''")}'`
