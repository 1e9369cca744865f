/**
 * Finds the differences between two versions of a `HashMap` by walking its nodes, which are internal to Effect. An
 * updated map shares all nodes with the original except those on the paths to changed entries.
 */
import * as HashMap from "effect/HashMap"

type StringHashMap = HashMap.HashMap<string, unknown>

type Pair = readonly [key: string, value: unknown]

/** The expected fields of Effect's internal `HashMap` nodes. */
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
 * .
 */
export const unsharedEntries = (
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
  const onlyB = b.filter((node, index) => {
    if (node === a[index]) return false
    const isShared = onlyA.delete(node)
    return !isShared
  })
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
