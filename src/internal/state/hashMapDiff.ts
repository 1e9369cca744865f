/**
 * What changed of a `HashMap` that is kept as components: as the list of pairs that its plain data is, each with its key
 * for an id.
 *
 * 1. A map that was made of another shares with it all nodes but those above what changed, and only these are looked at.
 *    Nodes are no part of Effect's interface: where they are not as expected, all entries are compared.
 * 2. A map goes through keys of one hash in the order in which they came. So a new entry is the last in the store, and is
 *    set last in the cached map: that has the order which a read gives.
 */
import * as HashMap from "effect/HashMap"
import { type Path, CodecError } from "../encoding/codecError.ts"
import { isOrderKey, orderKeyAfter } from "./fractionalIndex.ts"
import * as PersistentMap from "./persistentMap.ts"
import { type ComponentsPlan, schemaMismatchError } from "./storagePlan.ts"
import type { ComponentsDiff, ComponentsShape } from "./storedShape.ts"

export type StringHashMap = HashMap.HashMap<string, unknown>

type Pair = readonly [key: string, value: unknown]

/** A value as a map. Throws `Refused` when it is none, or fails a check of the whole. */
export const validateMap = (plan: ComponentsPlan, value: unknown, path: Path): StringHashMap => {
  if (!HashMap.isHashMap(value)) throw schemaMismatchError(plan.codec, value, path)
  plan.check(value, path)
  return value as StringHashMap
}

/** Throws `Refused` when the value is no such map. */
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
    if (PersistentMap.get(previous?.items ?? PersistentMap.empty, id) !== undefined) return { id, order: undefined, value: pair }
    lastOrderKey = orderKeyAfter(lastOrderKey)
    if (!isOrderKey(lastOrderKey)) throw new CodecError([...path, id], "there is no place behind the last entry in the store")
    return { id, order: lastOrderKey, value: pair }
  })
  return {
    removed,
    items,
    lastOrderKey,
    buildValue: (decoded) => HashMap.setMany(HashMap.removeMany(old, removed), decoded as ReadonlyArray<Pair>)
  }
}

/** What makes `next` of `old`: the keys that went, and the entries that are new or have another object for a value. */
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

/** What a node may have (1). */
interface Node {
  readonly _tag?: unknown
  readonly key?: string
  readonly value?: unknown
  readonly entries?: unknown
  readonly children?: unknown
}

type Level = ReadonlyArray<Node | undefined>

/** The entries of each of two maps, without most that both have; `undefined` where nodes do not tell (1). */
const unsharedEntries = (old: StringHashMap, next: StringHashMap): readonly [ReadonlyArray<Pair>, ReadonlyArray<Pair>] | undefined => {
  const oldPairs: Array<Pair> = []
  const nextPairs: Array<Pair> = []
  let a = rootLevel(old)
  let b = rootLevel(next)
  while (a !== undefined && b !== undefined) {
    if (a.length + b.length === 0) {
      return HashMap.size(old) - oldPairs.length === HashMap.size(next) - nextPairs.length ? [oldPairs, nextPairs] : undefined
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

/** Most shared nodes stand at the same place, and need no set to be found. */
const withoutShared = (a: Level, b: Level): readonly [Level, Level] => {
  const onlyA = new Set(a.filter((node, index) => node !== b[index]))
  const onlyB = b.filter((node, index) => node !== a[index] && !onlyA.delete(node))
  return [[...onlyA], onlyB]
}

/** The children of nodes; their own entries go to `pairs`. `undefined` where a node is of no known kind. */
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
