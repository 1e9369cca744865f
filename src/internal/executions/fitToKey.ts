/** An application can give any string as an id or as the name of a step, but a key of the store has a size limit. */
import { hash } from "node:crypto"
import type * as Tuple from "../../Tuple.ts"

/** Maximum length of a name in a key, in UTF-16 code units. */
const MAX_NAME_LENGTH = 1_000

/**
 * Replaces a name that is too long for a store key, or is not valid Unicode, by its start and its digest. Applying this
 * to its own result changes nothing.
 */
export const fitToKey = (element: Tuple.Element): Tuple.Element =>
  typeof element === "string" ? shortenName(element, MAX_NAME_LENGTH) : element

/** Like `fitToKey`, for a name that may have only `maxLength` code units, because it becomes part of another. */
export const shortenName = (name: string, maxLength: number): string =>
  name.length <= maxLength && name.isWellFormed()
    ? name
    : `${name.slice(0, 100).toWellFormed()}#${hash("sha256", Buffer.from(name, "utf16le"))}`
