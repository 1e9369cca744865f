/**
 * Validates the options of the backend layers, in addition to `base/options/options.ts`. These options can contain
 * passwords, and their timeouts must fit the timers of Node and of the database clients.
 */
import * as Predicate from "effect/Predicate"
import * as Record from "effect/Record"
import * as Redacted from "effect/Redacted"
import { MillisBetween, rule } from "../../base/options/options.ts"
import { findUnknownOption } from "../../base/options/unknownOptions.ts"

/** Node's timers and FoundationDB's client store a timeout as a signed 32-bit integer. */
const MAX_TIMEOUT_MILLIS = 2 ** 31 - 1

export const timeoutRule = rule(MillisBetween(1, MAX_TIMEOUT_MILLIS), `a duration of 1 ms to ${MAX_TIMEOUT_MILLIS} ms`)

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
