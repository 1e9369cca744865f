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
import { type Path, Refused } from "../encoding/codecError.ts"
import { isOrderKey, orderAfter } from "./fractionalIndex.ts"
import * as ById from "./persistentMap.ts"
import { type ComponentsPlan, refusal } from "./storagePlan.ts"
import type { Change, ComponentsForm } from "./storedShape.ts"

export type Entries = HashMap.HashMap<string, unknown>

type Pair = readonly [key: string, value: unknown]

/** A value as a map. Throws `Refused` when it is none, or fails a check of the whole. */
export const mapOf = (plan: ComponentsPlan, value: unknown, path: Path): Entries => {
  if (!HashMap.isHashMap(value)) throw refusal(plan.codec, value, path)
  plan.check(value, path)
  return value as Entries
}

/** Throws `Refused` when the value is no such map. */
export const changeOfMap = (
  plan: ComponentsPlan,
  previous: ComponentsForm | undefined,
  value: unknown,
  path: Path
): Change => {
  const old = (previous?.value ?? HashMap.empty()) as Entries
  const { removed, set } = difference(old, mapOf(plan, value, path))
  let last = previous?.last
  const items = set.map((pair) => {
    const id = pair[0]
    if (typeof id !== "string") throw refusal(plan.codec, value, path)
    if (ById.get(previous?.items ?? ById.empty, id) !== undefined) return { id, order: undefined, value: pair }
    last = orderAfter(last)
    if (!isOrderKey(last)) throw new Refused([...path, id], "there is no place behind the last entry in the store")
    return { id, order: last, value: pair }
  })
  return {
    removed,
    items,
    last,
    valueWith: (read) => HashMap.setMany(HashMap.removeMany(old, removed), read as ReadonlyArray<Pair>)
  }
}

/** What makes `next` of `old`: the keys that went, and the entries that are new or have another object for a value. */
export const difference = (
  old: Entries,
  next: Entries
): { readonly removed: ReadonlyArray<string>; readonly set: ReadonlyArray<Pair> } => {
  const [olds, nexts] = unshared(old, next) ?? [old, next]
  const left = new Map<string, unknown>(olds)
  const set: Array<Pair> = []
  for (const [key, value] of nexts) {
    const before = left.get(key)
    if (!left.delete(key) || !Object.is(before, value)) set.push([key, value])
  }
  return { removed: [...left.keys()], set }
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
const unshared = (old: Entries, next: Entries): readonly [ReadonlyArray<Pair>, ReadonlyArray<Pair>] | undefined => {
  const olds: Array<Pair> = []
  const nexts: Array<Pair> = []
  let a = rootOf(old)
  let b = rootOf(next)
  while (a !== undefined && b !== undefined) {
    if (a.length + b.length === 0) {
      return HashMap.size(old) - olds.length === HashMap.size(next) - nexts.length ? [olds, nexts] : undefined
    }
    const [ownA, ownB] = withoutShared(a, b)
    a = below(ownA, olds)
    b = below(ownB, nexts)
  }
  return undefined
}

const rootOf = (map: Entries): Level | undefined => {
  const { _root: root } = map as { readonly _root?: Node }
  return root ? [root] : undefined
}

/** Most shared nodes stand at the same place, and need no set to be found. */
const withoutShared = (a: Level, b: Level): readonly [Level, Level] => {
  const ownA = new Set(a.filter((node, at) => node !== b[at]))
  const ownB = b.filter((node, at) => node !== a[at] && !ownA.delete(node))
  return [[...ownA], ownB]
}

/** The children of nodes; their own entries go to `pairs`. `undefined` where a node is of no known kind. */
const below = (nodes: Level, pairs: Array<Pair>): Level | undefined => {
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
