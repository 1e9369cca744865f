/** Rejects the options of a backend layer that would otherwise be ignored, such as a misspelled one. */
import * as Redacted from "effect/Redacted"

/**
 * Returns the problem with `options`, unless it is an object that sets only `names`. No value is shown, because it may
 * be a password.
 */
export const findUnknownOption = (
  options: unknown,
  names: ReadonlyArray<string>,
  label = "the options"
): string | undefined => {
  const valid = `Valid options are ${names.join(", ")}`
  if (typeof options !== "object" || options === null || options instanceof URL || Redacted.isRedacted(options)) {
    return `${label} must be an object. ${valid}`
  }
  const [unknown] = Object.entries(options).find(([name, value]) => value !== undefined && !names.includes(name)) ?? []
  return unknown === undefined ? undefined : `${unknown} in ${label} is not a known option. ${valid}`
}
