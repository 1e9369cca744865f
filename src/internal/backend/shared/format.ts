/**
 * The version of the stored format, and the error for a store that has another.
 *
 * One number covers everything that the library stores: tables, functions, key layout and row encodings. Increment it with any
 * incompatible change. A driver records it when it creates a store and rejects every other number, lower or higher, before it
 * writes anything. The code above the drivers therefore reads one format only, and treats any other row as damaged.
 */
import { BackendError, FormatMismatch } from "../../../BackendError.ts"

export const FORMAT_VERSION = 5

/** The error for a store that does not have `FORMAT`. `undefined` stands for data without a readable number. */
export const formatMismatch = (store: string, found: number | undefined): BackendError => {
  const description = found === undefined ? "data of an unknown format" : `format version ${found}`
  const message = `${store} has ${description}, but effect-dgen requires format version ${FORMAT_VERSION}. It was not changed. ` +
    "Open it with the software that wrote it, or use a new one"
  return new BackendError({ reason: new FormatMismatch({ message }) })
}
