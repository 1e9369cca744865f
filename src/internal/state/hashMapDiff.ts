/**
 * Diffs a `HashMap` that is stored as components. Its JSON form is a list of key-value pairs, and each pair is stored
 * as an item with the key as its id.
 *
 * 1. An updated map shares all nodes with the original except those on the paths to changed entries, so only unshared
 *    nodes are visited. Nodes are internal to Effect. If their structure is unexpected, all entries are compared
 *    instead.
 * 2. The map that stays in memory after a write has the same iteration order as a map read from the store. Keys with
 *    the same hash iterate in insertion order, so a new entry is added last both in the store and in memory.
 */
import * as HashMap from "effect/HashMap"
import { CodecError, type Path } from "../encoding/codecError.ts"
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
    if (!remaining.delete(key) || !Object.is(before, value)) set.push([key, value])
  }
  return { removed: [...remaining.keys()], set }
}

/** The expected fields of Effect's internal `HashMap` nodes (invariant 1). */
interface Node {
  readonly _tag?: unknown
  readonly key?: string
  readonly value?: unknown
  readonly entries?: unknown
  readonly children?: unknown
}

type Level = ReadonlyArray<Node | undefined>

/**
 * Returns the entries of both maps, skipping shared subtrees. Returns `undefined` if the node structure is unexpected
 * (invariant 1).
 */
const unsharedEntries = (
  old: StringHashMap,
  next: StringHashMap
): readonly [ReadonlyArray<Pair>, ReadonlyArray<Pair>] | undefined => {
  const oldPairs: Array<Pair> = []
  const nextPairs: Array<Pair> = []
  let a = rootLevel(old)
  let b = rootLevel(next)
  while (a !== undefined && b !== undefined) {
    if (a.length + b.length === 0) {
      return HashMap.size(old) - oldPairs.length === HashMap.size(next) - nextPairs.length
        ? [oldPairs, nextPairs]
        : undefined
    }
    const [onlyA, onlyB] = withoutShared(a, b)
    a = descend(onlyA, oldPairs)
    b = descend(onlyB, nextPairs)
  }
  return undefined
}

const rootLevel = (map: StringHashMap): Level | undefined => {
  const { _root: root } = map as { readonly _root?: Node }
  return root ? [root] : undefined
}

/** Removes the nodes that both levels share. Most are at the same index, and are found without a set lookup. */
const withoutShared = (a: Level, b: Level): readonly [Level, Level] => {
  const onlyA = new Set(a.filter((node, index) => node !== b[index]))
  const onlyB = b.filter((node, index) => node !== a[index] && !onlyA.delete(node))
  return [[...onlyA], onlyB]
}

/**
 * Returns the children of `nodes` and appends their leaf entries to `pairs`. Returns `undefined` for an unknown node
 * type.
 */
const descend = (nodes: Level, pairs: Array<Pair>): Level | undefined => {
  const children: Array<Node | undefined> = []
  for (const node of nodes) {
    if (!node || node._tag === "EmptyNode") continue
    if (node._tag === "LeafNode" && "key" in node && "value" in node) pairs.push([node.key!, node.value])
    else if (node._tag === "CollisionNode" && Array.isArray(node.entries) && node.entries.every(Array.isArray)) {
      for (const [key, value] of node.entries) pairs.push([key, value])
    } else if ((node._tag === "IndexedNode" || node._tag === "ArrayNode") && Array.isArray(node.children)) {
      children.push(...node.children)
    } else return undefined
  }
  return children
}
