/**
 * Estimates the memory of decoded values, from the layout of V8's objects on 64-bit machines. The caches count this
 * estimate towards their limit (`cacheBudget.ts`), because a decoded value can take many times its stored size.
 */
import { tryOr } from "../diagnostics/safeInspection.ts"
import { isMap, isSet } from "../platform/realms.ts"

const SLOT_BYTES = 8
const BOXED_BYTES = 24
const OBJECT_BYTES = 56
const TYPED_ARRAY_BYTES = 200
const HASH_TABLE_BYTES = 150
const HASH_ENTRY_BYTES = 48

/** An array that was built element by element has spare capacity, which is most of a short array. */
const SPARE_SLOTS = 16
const ARRAY_GROWTH = 1.5

/** An object with more properties is assumed to be a hash table that has its own keys. */
const MAX_FIELDS = 16

/** The most that one stored byte is assumed to take. It ends the walk of a value with cycles or shared parts. */
const MAX_EXPANSION = 128

/** One such character makes every character of its string take two bytes. */
const WIDE_CHARACTER = /[\u0100-\uffff]/

const primitiveBytes = (value: unknown): number => {
  if (typeof value === "string") return BOXED_BYTES + value.length * (WIDE_CHARACTER.test(value) ? 2 : 1)
  // V8 stores a 32-bit integer in the slot itself.
  if (typeof value === "number") return (value | 0) === value ? 0 : BOXED_BYTES
  return typeof value === "bigint" ? BOXED_BYTES : 0
}

/** Returns the bytes of an object and its primitives, and adds the objects in it to `pending`. */
const shallowBytes = (object: object, pending: Array<object>): number => {
  if (ArrayBuffer.isView(object)) return TYPED_ARRAY_BYTES + object.byteLength
  let bytes = OBJECT_BYTES
  const add = (parts: Iterable<unknown>, slotBytes: number) => {
    for (const part of parts) {
      bytes += slotBytes + primitiveBytes(part)
      if (typeof part === "object" && part !== null) pending.push(part)
    }
  }
  if (Array.isArray(object)) {
    if (object.length > 0) bytes += SPARE_SLOTS * SLOT_BYTES
    add(object, ARRAY_GROWTH * SLOT_BYTES)
  } else if (isMap(object) || isSet(object)) {
    bytes += HASH_TABLE_BYTES
    add(object.keys(), HASH_ENTRY_BYTES)
    if (isMap(object)) add(object.values(), 0)
  } else {
    const values = Object.values(object)
    add(values, SLOT_BYTES)
    if (values.length > MAX_FIELDS) add(Object.keys(object), HASH_ENTRY_BYTES)
  }
  return bytes
}

/** Returns the estimated bytes of a value. Only plain data, which has no cycles, may come without its `storedBytes`. */
export const valueBytes = (value: unknown, storedBytes = Infinity): number => {
  if (typeof value !== "object" || value === null) return primitiveBytes(value)
  const pending = [value]
  // A class of the application can have getters that throw.
  const measureNext = () => shallowBytes(pending.pop()!, pending)
  let bytes = 0
  while (pending.length > 0 && bytes < MAX_EXPANSION * storedBytes) bytes += tryOr(measureNext, OBJECT_BYTES)
  return bytes
}
