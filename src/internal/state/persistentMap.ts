/**
 * Things by their ids. A change makes a new collection that shares nearly all with the old one, and leaves that as it
 * was: a try that fails is made again from it.
 *
 * A tree by the hashes of ids, with small maps for leaves: Effect's `HashMap` takes four times the memory.
 */
import { randomUUID } from "node:crypto"
import * as Bytes from "../encoding/bytes.ts"

export interface PersistentMap<A> {
  readonly root: Node<A>
  readonly size: number
}

type Node<A> = Map<string, A> | Array<Node<A>> | undefined

/** A change copies a leaf: one of so many is split, while there are bits of the hash left. */
const LEAF_SPLIT_SIZE = 64

const LEVEL_BITS = 4
const LEVELS = 32 / LEVEL_BITS

/** Ids come from outside, and many with one hash are easily made where that is known. Nothing depends on the order. */
const SALT = Bytes.hash(randomUUID())

/** The high bits first: they are the better mixed. */
const branchIndex = (hash: number, level: number): number => (hash << (level * LEVEL_BITS)) >>> (32 - LEVEL_BITS)

export const empty: PersistentMap<never> = { root: undefined, size: 0 }

export const get = <A>(map: PersistentMap<A>, id: string): A | undefined => {
  const hash = Bytes.hash(id, SALT)
  let node = map.root
  for (let level = 0; Array.isArray(node); level++) node = node[branchIndex(hash, level)]
  return node?.get(id)
}

/** With what `change` puts in, and without that for which it puts `undefined`. */
export const update = <A>(map: PersistentMap<A>, mutate: (put: (id: string, value: A | undefined) => void) => void): PersistentMap<A> => {
  let { root, size } = map
  // `old` is what `all` has in the node's place: any other node was made here, and is changed in place
  const put = (node: Node<A>, old: Node<A>, level: number, hash: number, id: string, value: A | undefined): Node<A> => {
    if (Array.isArray(node)) {
      const branches = node === old ? node.slice() : node
      const index = branchIndex(hash, level)
      branches[index] = put(node[index], Array.isArray(old) ? old[index] : undefined, level + 1, hash, id, value)
      return value !== undefined || branches.some(Boolean) ? branches : undefined
    }
    const leaf = node === undefined || node === old ? new Map(node) : node
    size -= leaf.size
    if (value === undefined) leaf.delete(id)
    else leaf.set(id, value)
    size += leaf.size
    if (leaf.size === 0) return undefined
    return leaf.size < LEAF_SPLIT_SIZE || level === LEVELS ? leaf : split(leaf, level)
  }
  mutate((id, value) => root = put(root, map.root, 0, Bytes.hash(id, SALT), id, value))
  return { root, size }
}

const split = <A>(leaf: ReadonlyMap<string, A>, level: number): Node<A> => {
  const branches = Array.from<Map<string, A> | undefined>({ length: 2 ** LEVEL_BITS })
  leaf.forEach((value, id) => (branches[branchIndex(Bytes.hash(id, SALT), level)] ??= new Map()).set(id, value))
  return branches
}
