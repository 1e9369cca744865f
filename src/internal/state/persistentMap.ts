/**
 * Things by their ids. A change makes a new collection that shares nearly all with the old one, and leaves that as it
 * was: a try that fails is made again from it.
 *
 * A tree by the hashes of ids, with small maps for leaves: Effect's `HashMap` takes four times the memory.
 */
import { randomUUID } from "node:crypto"
import * as Bytes from "../encoding/bytes.ts"

export interface ById<A> {
  readonly root: Node<A>
  readonly size: number
}

type Node<A> = Map<string, A> | Array<Node<A>> | undefined

/** A change copies a leaf: one of so many is split, while there are bits of the hash left. */
const LEAF_IDS = 64

const LEVEL_BITS = 4
const LEVELS = 32 / LEVEL_BITS

/** Ids come from outside, and many with one hash are easily made where that is known. Nothing depends on the order. */
const SALT = Bytes.hash(randomUUID())

/** The high bits first: they are the better mixed. */
const branchOf = (hash: number, level: number): number => (hash << (level * LEVEL_BITS)) >>> (32 - LEVEL_BITS)

export const empty: ById<never> = { root: undefined, size: 0 }

export const get = <A>(all: ById<A>, id: string): A | undefined => {
  const hash = Bytes.hash(id, SALT)
  let node = all.root
  for (let level = 0; Array.isArray(node); level++) node = node[branchOf(hash, level)]
  return node?.get(id)
}

/** With what `change` puts in, and without that for which it puts `undefined`. */
export const changed = <A>(all: ById<A>, change: (put: (id: string, one: A | undefined) => void) => void): ById<A> => {
  let { root, size } = all
  // `old` is what `all` has in the node's place: any other node was made here, and is changed in place
  const put = (node: Node<A>, old: Node<A>, level: number, hash: number, id: string, one: A | undefined): Node<A> => {
    if (Array.isArray(node)) {
      const branches = node === old ? node.slice() : node
      const at = branchOf(hash, level)
      branches[at] = put(node[at], Array.isArray(old) ? old[at] : undefined, level + 1, hash, id, one)
      return one !== undefined || branches.some(Boolean) ? branches : undefined
    }
    const leaf = node === undefined || node === old ? new Map(node) : node
    size -= leaf.size
    if (one === undefined) leaf.delete(id)
    else leaf.set(id, one)
    size += leaf.size
    if (leaf.size === 0) return undefined
    return leaf.size < LEAF_IDS || level === LEVELS ? leaf : split(leaf, level)
  }
  change((id, one) => root = put(root, all.root, 0, Bytes.hash(id, SALT), id, one))
  return { root, size }
}

const split = <A>(leaf: ReadonlyMap<string, A>, level: number): Node<A> => {
  const branches = Array.from<Map<string, A> | undefined>({ length: 2 ** LEVEL_BITS })
  leaf.forEach((one, id) => (branches[branchOf(Bytes.hash(id, SALT), level)] ??= new Map()).set(id, one))
  return branches
}
