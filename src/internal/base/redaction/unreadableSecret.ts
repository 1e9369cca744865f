/**
 * Each copy of Effect can read only its own `Redacted` values. A secret therefore crosses copies in its encoded form, which the
 * schema of the sender's copy produces. This module explains the error for a secret that reaches the code of another copy.
 */
import * as Cause from "effect/Cause"
import * as Predicate from "effect/Predicate"
import * as Redacted from "effect/Redacted"
import * as Result from "effect/Result"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { sanitizeText } from "../diagnostics/sanitize.ts"
import { UNREADABLE_REDACTED_PREFIX } from "../platform/effectInternals.ts"

export const UNREADABLE_SECRET =
  "the Redacted value was made by another copy of Effect, or was wiped. Make it in the " +
  "bundle that declares the schema or the layer, or send it with a client that the value's own bundle has made"

/** Maximum number of values that are searched for the field of an error. */
const MAX_SEARCHED_VALUES = 10_000

/** Returns whether `Redacted.value` has thrown this error. Effect's schema adapters wrap it. */
export const isUnreadableSecretError = (thrown: unknown): boolean =>
  tryOr(() => {
    const { cause } = thrown as Error
    return ((Cause.isCause(cause) ? Cause.squash(cause) : thrown) as Error).message.startsWith(
      UNREADABLE_REDACTED_PREFIX
    )
  }, false)

export const isUnreadableSecret = (value: unknown): boolean =>
  Redacted.isRedacted(value) && Result.isFailure(Result.try(() => Redacted.value(value)))

/** Returns the path of a secret that this copy cannot read, or `""` if there is none among the structs and arrays of `root`. */
export const findUnreadableSecret = (root: unknown): string =>
  tryOr(() => {
    const found: Array<readonly [value: unknown, path: string]> = [[root, ""]]
    for (const [value, path] of found) {
      if (isUnreadableSecret(value)) return sanitizeText(path.slice(1))
      if (!Predicate.isObjectOrArray(value) || (Symbol.iterator in value && !Array.isArray(value))) continue
      for (const [name, child] of Object.entries(value).slice(0, MAX_SEARCHED_VALUES - found.length)) {
        found.push([child, `${path}.${name}`])
      }
    }
    return ""
  }, "")
