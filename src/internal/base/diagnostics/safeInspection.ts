/** Inspects an application's values without throwing, although their getters, methods and proxies can throw. */

/** Returns the result of `read`, or `fallback` if it throws. */
export const tryOr = <A, B>(read: () => A, fallback: B): A | B => {
  try {
    return read()
  } catch {
    return fallback
  }
}

/**
 * Like `instanceof`, but returns false if the check throws. Bundles can put several copies of the library in one process, so
 * schema classes with the same identifier count as one.
 */
export const isInstanceOf = <A>(value: unknown, type: abstract new(...args: Array<any>) => A): value is A =>
  tryOr(() => {
    if (value instanceof type) return true
    return "identifier" in type && (value as any)?.constructor?.identifier === type.identifier
  }, false)
