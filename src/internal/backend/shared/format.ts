/**
 * The version of the stored format, and the error for a store with a different version.
 *
 * `docs/decisions/0033-format-version.md` says which changes need a new version. A driver records the version when it
 * creates a store, and refuses any other version, lower or higher, before it writes anything. The code above the drivers
 * therefore reads only one format.
 *
 * A later library sets a _format fence_ by changing a store's version to the negative of the one that it migrates to. A
 * driver therefore checks the version in every transaction, and not only when it opens the store.
 */
import type { BackendError } from "../../../BackendError.ts"
import { backendError } from "./errors.ts"

export const FORMAT_VERSION = 22

/**
 * Creates the error for a store whose version is not `FORMAT_VERSION`. `found` is `undefined` if the store has no
 * readable version.
 */
export const formatMismatch = (store: string, found: number | undefined): BackendError => {
  let description = found === undefined ? "has data of an unknown format" : `has format version ${found}`
  let remedy = "Open it with the software that wrote it, or use a new store"
  if (found !== undefined && found < 0) {
    description = `is being migrated to format version ${-found}`
    remedy = "Upgrade effect-dgen, and start it when the migration has ended"
  }
  const message = `${store} ${description}, but this effect-dgen requires format version ${FORMAT_VERSION}`
  return backendError("FormatMismatch", `${message}. It was not changed. ${remedy}`)
}
