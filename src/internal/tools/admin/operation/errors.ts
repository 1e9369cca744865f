/** The errors of admin operations. An operation that fails with one of them has written nothing. */
import { InvalidOption } from "../../../base/diagnostics/invalidOption.ts"
import { NameNotFound } from "../../../base/diagnostics/nameNotFound.ts"

export { InvalidOption, NameNotFound }

/**
 * The errors of an operation that is given an invalid argument, or a name that does not exist.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export type LookupError = InvalidOption | NameNotFound
