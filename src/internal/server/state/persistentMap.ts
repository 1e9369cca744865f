/**
 * A persistent map with string keys, in which a cached state keeps the items of its lists. An update returns a new map
 * that shares most nodes with the original. The original is unchanged, so a failed transaction attempt can be retried
 * from it.
 *
 * The map is a hash trie with short arrays as leaves. Effect's `HashMap` uses four times as much memory.
 */
import { randomUUID } from "node:crypto"
import { hashString } from "../../base/encoding/hashString.ts"

export interface PersistentMap<A> {
  readonly root: Node<A>
  readonly size: number
}

type Node<A> = Leaf<A> | Branch<A> | undefined

/** The hash, the id and the value of each entry, one after the other, so that they are copied at once. */
type Leaf<A> = Array<number | string | A>

const ENTRY_LENGTH = 3

interface Branch<A> {
  readonly nodes: Array<Node<A>>
}

/** Number of entries at which a leaf is split, if hash bits remain. It bounds the cost of searching and copying a leaf. */
const LEAF_SPLIT_SIZE = 32

const LEVEL_BITS = 4
const LEVELS = 32 / LEVEL_BITS

/** Random hash seed that prevents hash flooding, since ids are untrusted. No code depends on the order of entries. */
const SALT = hashString(randomUUID())

/** Returns the branch for a hash at a level. The high bits are used first because they are better mixed. */
const branchIndex = (hash: number, level: number): number => (hash << (level * LEVEL_BITS)) >>> (32 - LEVEL_BITS)

/** A signed hash is stored in an array without being boxed. */
const hashOf = (id: string): number => hashString(id, SALT) | 0

const isBranch = <A>(node: Node<A>): node is Branch<A> => node !== undefined && !Array.isArray(node)

/** Returns the position of an entry in a leaf, or the leaf's length if there is none. */
const find = <A>(leaf: Leaf<A>, hash: number, id: string): number => {
  let index = 0
  while (index < leaf.length && (leaf[index] !== hash || leaf[index + 1] !== id)) index += ENTRY_LENGTH
  return index
}

export const empty: PersistentMap<never> = { root: undefined, size: 0 }

export const get = <A>(map: PersistentMap<A>, id: string): A | undefined => {
  const hash = hashOf(id)
  let node = map.root
  for (let level = 0; isBranch(node); level++) node = node.nodes[branchIndex(hash, level)]
  if (node === undefined) return undefined
  const index = find(node, hash, id)
  return index < node.length ? node[index + 2] as A : undefined
}

/** Calls `visit` with each entry under a node, in no particular order. */
export const forEach = <A>(node: Node<A>, visit: (value: A, id: string) => void): void => {
  if (isBranch(node)) {
    for (const branch of node.nodes) forEach(branch, visit)
  } else if (node !== undefined) {
    for (let index = 0; index < node.length; index += ENTRY_LENGTH) {
      visit(node[index + 2] as A, node[index + 1] as string)
    }
  }
}

/** Returns a map with the changes that `mutate` makes through `put`. Putting `undefined` deletes an entry. */
export const update = <A>(
  map: PersistentMap<A>,
  mutate: (put: (id: string, value: A | undefined) => void) => void
): PersistentMap<A> => {
  let { root, size } = map
  // `old` is the node at the same position in the original map. Any other branch belongs to this update and can be
  // mutated.
  const put = (node: Node<A>, old: Node<A>, level: number, hash: number, id: string, value: A | undefined): Node<A> => {
    if (isBranch(node)) {
      const branch = node === old ? { nodes: node.nodes.slice() } : node
      const index = branchIndex(hash, level)
      const oldChild = isBranch(old) ? old.nodes[index] : undefined
      branch.nodes[index] = put(node.nodes[index], oldChild, level + 1, hash, id, value)
      return value !== undefined || branch.nodes.some(Boolean) ? branch : undefined
    }
    const before = node ?? []
    const index = find(before, hash, id)
    const leaf = value === undefined
      ? before.toSpliced(index, ENTRY_LENGTH)
      : before.toSpliced(index, ENTRY_LENGTH, hash, id, value)
    size += (leaf.length - before.length) / ENTRY_LENGTH
    if (leaf.length === 0) return undefined
    return leaf.length < LEAF_SPLIT_SIZE * ENTRY_LENGTH || level === LEVELS ? leaf : split(leaf, level)
  }
  mutate((id, value) => {
    root = put(root, map.root, 0, hashOf(id), id, value)
  })
  return { root, size }
}

const split = <A>(leaf: Leaf<A>, level: number): Branch<A> => {
  const nodes = Array.from<Leaf<A> | undefined>({ length: 2 ** LEVEL_BITS })
  for (let index = 0; index < leaf.length; index += ENTRY_LENGTH) {
    const branch = branchIndex(leaf[index] as number, level)
    nodes[branch] = (nodes[branch] ?? []).concat(leaf.slice(index, index + ENTRY_LENGTH))
  }
  return { nodes }
}
