/** Rejects the options of a backend layer that would otherwise be ignored, such as a misspelled one. */
import * as Predicate from "effect/Predicate"
import * as Record from "effect/Record"
import * as Redacted from "effect/Redacted"
import { findUnknownOption } from "../../base/encoding/unknownOptions.ts"

/**
 * Returns the problem with `options`, unless it is an object that sets only `names`. No value is shown, because it may
 * be a password.
 */
export const findOptionsProblem = (
  options: unknown,
  names: ReadonlyArray<string>,
  label = "the options"
): string | undefined => {
  const valid = `Valid options are ${names.join(", ")}`
  const isObject = typeof options === "object" && options !== null
  if (!isObject || options instanceof URL || Redacted.isRedacted(options)) return `${label} must be an object. ${valid}`
  const unknown = findUnknownOption(Record.filter(options as Record<string, unknown>, Predicate.isNotUndefined), names)
  return unknown && `${unknown.option} in ${label} ${unknown.problem}`
}
