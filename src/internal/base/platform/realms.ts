/**
 * Guards for built-in types that also accept the values of another realm. Jest runs code in a `vm` context, in which the
 * results of `fetch`, of `structuredClone` and of Node's modules are not instances of the global classes.
 */

const isForeign = (value: unknown, tag: string): boolean => {
  if (typeof value !== "object" || value === null) return false
  return !(value instanceof Object) && Object.prototype.toString.call(value) === tag
}

export const isBytes = (value: unknown): value is Uint8Array =>
  value instanceof Uint8Array ||
  (ArrayBuffer.isView(value) && (value as Uint8Array)[Symbol.toStringTag] === "Uint8Array")

export const isDate = (value: unknown): value is Date => value instanceof Date || isForeign(value, "[object Date]")

export const isError = (value: unknown): value is Error => value instanceof Error || isForeign(value, "[object Error]")

export const isMap = (value: unknown): value is Map<unknown, unknown> =>
  value instanceof Map || isForeign(value, "[object Map]")

export const isSet = (value: unknown): value is Set<unknown> => value instanceof Set || isForeign(value, "[object Set]")

/** Returns whether an object has no prototype, or the `Object.prototype` of any realm. */
export const isPlainObject = (value: unknown): value is Record<string, unknown> => {
  if (typeof value !== "object" || value === null) return false
  const prototype: object | null = Object.getPrototypeOf(value)
  if (prototype === Object.prototype || prototype === null) return true
  return Object.getPrototypeOf(prototype) === null && Object.hasOwn(prototype, "isPrototypeOf")
}
