/**
 * Finds the changed entries of a `HashMap` in a server's state, so that only those are written. The map is stored as
 * components, which means item by item: each key-value pair has its own rows, with the key as its id, and an order key
 * by which the pairs are sorted when they are read.
 *
 * 1. Only the nodes that the two maps do not share are visited (`unsharedEntries`). If the structure of
 *    the nodes is unexpected, all entries are compared instead.
 * 2. The map that stays in memory after a write has the same iteration order as a map read from the store. Keys with
 *    the same hash iterate in insertion order, so a new entry is added last both in the store and in memory.
 */
import * as HashMap from "effect/HashMap"
import { CodecError, type Path } from "../../base/encoding/codecError.ts"
import { unsharedEntries } from "../../base/platform/effectInternals.ts"
import { isOrderKey, orderKeyAfter } from "./fractionalIndex.ts"
import * as PersistentMap from "./persistentMap.ts"
import { type ComponentsPlan, schemaMismatchError } from "./storagePlan.ts"
import type { ComponentsDiff, ComponentsShape } from "./storedShape.ts"

export type StringHashMap = HashMap.HashMap<string, unknown>

type Pair = readonly [key: string, value: unknown]

/** Returns `value` as a map. Throws `CodecError` if it is not a `HashMap` or fails a check on the whole map. */
export const validateMap = (plan: ComponentsPlan, value: unknown, path: Path): StringHashMap => {
  if (!HashMap.isHashMap(value)) throw schemaMismatchError(plan.codec, value, path)
  plan.check(value, path)
  return value as StringHashMap
}

/** Returns the diff from the stored map to `value`. Throws `CodecError` if `value` is not a valid map. */
export const diffMap = (
  plan: ComponentsPlan,
  previous: ComponentsShape | undefined,
  value: unknown,
  path: Path
): ComponentsDiff => {
  const old = (previous?.value ?? HashMap.empty()) as StringHashMap
  const { removed, set } = diffEntries(old, validateMap(plan, value, path))
  let lastOrderKey = previous?.lastOrderKey
  const items = set.map((pair) => {
    const id = pair[0]
    if (typeof id !== "string") throw schemaMismatchError(plan.codec, value, path)
    if (PersistentMap.get(previous?.items ?? PersistentMap.empty, id) !== undefined) {
      return { id, order: undefined, value: pair }
    }
    lastOrderKey = orderKeyAfter(lastOrderKey)
    if (!isOrderKey(lastOrderKey)) {
      throw new CodecError([...path, id], "no order key is available after the last stored entry")
    }
    return { id, order: lastOrderKey, value: pair }
  })
  return {
    removed,
    items,
    lastOrderKey,
    buildValue: (decoded) => HashMap.setMany(HashMap.removeMany(old, removed), decoded as ReadonlyArray<Pair>)
  }
}

/** Returns the keys that were removed from `old`, and the entries of `next` that are new or differ by `Object.is`. */
export const diffEntries = (
  old: StringHashMap,
  next: StringHashMap
): { readonly removed: ReadonlyArray<string>; readonly set: ReadonlyArray<Pair> } => {
  const [oldPairs, nextPairs] = unsharedEntries(old, next) ?? [old, next]
  const remaining = new Map<string, unknown>(oldPairs)
  const set: Array<Pair> = []
  for (const [key, value] of nextPairs) {
    const before = remaining.get(key)
    const existed = remaining.delete(key)
    if (!existed || !Object.is(before, value)) set.push([key, value])
  }
  return { removed: [...remaining.keys()], set }
}
