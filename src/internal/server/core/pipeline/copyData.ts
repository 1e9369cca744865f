/**
 * Copies the state and the payloads for a look-ahead, the trial run of a batch that finds the keys to prefetch. A
 * handler must not mutate them, but one that does often works. Given the originals, `state.items.push(item)` would add
 * the item twice: in the trial run and in the real one.
 */
import * as Option from "effect/Option"
import * as Schema from "effect/Schema"
import { isBytes, isDate, isMap, isPlainObject, isSet } from "../../../base/platform/realms.ts"

/** A part with more values than this is copied only once, so that the cost depends on what has changed. */
const MAX_RECOPIED_VALUES = 200

const copies = new WeakMap<object, unknown>()
let visitedCount = 0

/** Returns a deep copy. It shares the instances of unknown classes, which include Effect's immutable collections. */
export const copyData = (value: unknown): unknown => {
  const countBefore = visitedCount
  visitedCount++
  if (typeof value !== "object" || value === null) return value
  const copy = copies.get(value) ?? copyObject(value)
  if (visitedCount - countBefore > MAX_RECOPIED_VALUES) {
    copies.set(value, copy)
    copies.set(copy, copy)
  }
  return copy
}

const copyObject = (value: object): object => {
  if (Array.isArray(value)) return value.map(copyData)
  if (isMap(value)) return new Map(copyData([...value]) as Array<[unknown, unknown]>)
  if (isSet(value)) return new Set([...value].map(copyData))
  // In a `vm` context, `structuredClone` returns a value of the outer realm, which a schema would reject.
  // @effect-diagnostics-next-line globalDate:off
  if (isDate(value)) return new Date(value)
  if (isBytes(value)) return new Uint8Array(value)
  if (ArrayBuffer.isView(value)) return structuredClone(value)
  if (Option.isOption(value)) return Option.map(value, copyData)
  const prototype = Object.getPrototypeOf(value)
  if (!isPlainObject(value) && !Schema.isSchema(prototype.constructor)) return value
  const copy: Record<string, unknown> = { ...value }
  for (const key in copy) copy[key] = copyData(copy[key])
  return Object.setPrototypeOf(copy, prototype)
}
