/**
 * The version of the stored format, and the error for a store with a different version.
 *
 * One number covers everything that the library stores: tables, functions, key layout and row encodings. Increment it
 * with any incompatible change. A driver records the version when it creates a store, and rejects any other version,
 * lower or higher, before it writes anything. The code above the drivers therefore reads only one format and treats any
 * other row as corrupt.
 */
import type { BackendError } from "../../../BackendError.ts"
import { backendError } from "./errors.ts"

export const FORMAT_VERSION = 14

/**
 * Creates the error for a store whose version is not `FORMAT_VERSION`. `found` is `undefined` if the store has no
 * readable version.
 */
export const formatMismatch = (store: string, found: number | undefined): BackendError => {
  const description = found === undefined ? "data of an unknown format" : `format version ${found}`
  const message =
    `${store} has ${description}, but effect-dgen requires format version ${FORMAT_VERSION}. It was not changed. ` +
    "Open it with the software that wrote it, or use a new store"
  return backendError("FormatMismatch", message)
}
