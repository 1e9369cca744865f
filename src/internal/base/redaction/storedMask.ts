/**
 * Serializes redaction masks for tools that do not have the schema. A _mask_ says which parts of a value may be shown
 * (`mask.ts`). A stored mask is a table of nodes that refer to each other by index, with the root first.
 *
 * The table is minimal and canonical. Encoding the union of a mask and its decoded table therefore yields the same
 * table, and processes that run different application versions converge on the same table.
 */
import * as Option from "effect/Option"
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import { child, type Container, isContainer, type Mask, type Scalar, SECRET, union } from "./mask.ts"

/**
 * Traversal limits, needed because a schema can build a new schema at each level. Parts of a value that exceed the
 * limits are treated as secret.
 */
const MAX_NODES = 2_000
const MAX_DEPTH = 32

const StoredScalar = Schema.declare((value): value is Scalar => Predicate.isString(value))

/**
 * An object or an array, as `[isArray, discriminants, entries, rest]`. `discriminants` are the fields with a fixed
 * value that identify a union member. `entries` gives the node index of each field, and `rest` that of all others.
 */
const StoredContainer = Schema.Tuple([
  Schema.Boolean,
  Schema.Array(Schema.Tuple([Schema.String, StoredScalar])),
  Schema.Array(Schema.Tuple([Schema.String, Schema.Int])),
  Schema.Int
])

/** What one position can hold: scalars, such as `"string"` or `"secret"`, and containers. */
const Node = Schema.Tuple([Schema.Array(StoredScalar), Schema.Array(StoredContainer)])
type Node = typeof Node.Type

const decodeTable = Schema.decodeUnknownOption(Schema.Array(Node))

/** Decodes a stored table. A corrupt table yields a mask that hides everything. */
export const decodeMask = (data: unknown): Mask => {
  const lazyMask = (index: number) => (): Mask => masks[index] ?? SECRET
  const masks = Option.getOrElse(decodeTable(data), () => []).map(([scalars, containers]): Mask => [
    ...scalars,
    ...containers.map(([isArray, discriminants, entries, rest]) => ({
      isArray,
      discriminants,
      entries: new Map(entries.map(([name, index]) => [name, lazyMask(index)])),
      rest: lazyMask(rest)
    }))
  ])
  return lazyMask(0)()
}

/** Encodes a mask as a table, which is a JSON value. */
export const encodeMask = (mask: Mask): ReadonlyArray<unknown> => minimize(tabulate(mask))

/** Returns whether a mask marks any part as secret. */
export const marksSecret = (mask: Mask): boolean => tabulate(mask).some(([scalars]) => scalars.includes("secret"))

/** Builds the table by breadth-first subset construction, with one node per distinct reachable `Mask`. */
const tabulate = (root: Mask): ReadonlyArray<Node> => {
  const ids = new Map<Mask[number], number>()
  const idOf = (alternative: Mask[number]) => {
    if (!ids.has(alternative)) ids.set(alternative, ids.size)
    return ids.get(alternative)!
  }
  const indexes = new Map<string, number>()
  const pending: Array<{ readonly mask: Mask; readonly depth: number }> = []
  const indexOf = (mask: Mask, depth: number): number => {
    const key = mask.map(idOf).sort().join()
    const existing = indexes.get(key)
    if (existing !== undefined) return existing
    if (mask.some(isContainer) && (depth > MAX_DEPTH || pending.length >= MAX_NODES)) return indexOf(SECRET, depth)
    const index = pending.length
    indexes.set(key, index)
    pending.push({ mask, depth })
    return index
  }
  indexOf(union(root), 0)
  const table: Array<Node> = []
  // `indexOf` appends to `pending` during this loop.
  for (const { depth, mask } of pending) {
    const scalars = mask.filter((alternative): alternative is Scalar => !isContainer(alternative)).sort()
    table.push([scalars, groupContainers(mask).map((group) => mergeGroup(group, (inner) => indexOf(inner, depth + 1)))])
  }
  return table
}

const sortedDiscriminants = ({ discriminants }: Container) => discriminants.toSorted(([a], [b]) => a < b ? -1 : 1)

/** Groups the containers of a mask by the values that they match. */
const groupContainers = (mask: Mask): ReadonlyArray<ReadonlyArray<Container>> => {
  const groups = Map.groupBy(
    mask.filter(isContainer),
    (alternative) => JSON.stringify([alternative.isArray, sortedDiscriminants(alternative)])
  )
  return [...groups.keys()].sort().map((key) => groups.get(key)!)
}

const mergeGroup = (group: ReadonlyArray<Container>, indexOf: (mask: Mask) => number): typeof StoredContainer.Type => [
  group[0]!.isArray,
  sortedDiscriminants(group[0]!),
  [...new Set(group.flatMap(({ entries }) => [...entries.keys()]))].sort()
    .map((name) => [name, indexOf(child(group, name))]),
  indexOf(union(...group.map(({ rest }) => rest())))
]

/** Merges equivalent nodes by partition refinement. */
const minimize = (table: ReadonlyArray<Node>): ReadonlyArray<Node> => {
  let classes = table.map(() => 0)
  let count = 1
  while (true) {
    const distinct = new Map<string, { readonly index: number; readonly node: Node }>()
    const refined = table.map((original) => {
      const node = renumber(original, classes)
      const key = JSON.stringify(node)
      if (!distinct.has(key)) distinct.set(key, { index: distinct.size, node })
      return distinct.get(key)!.index
    })
    if (distinct.size === count) return Array.from(distinct.values(), ({ node }) => node)
    count = distinct.size
    classes = refined
  }
}

const renumber = ([scalars, containers]: Node, to: ReadonlyArray<number>): Node => [
  scalars,
  containers.map(([isArray, discriminants, entries, rest]) => [
    isArray,
    discriminants,
    entries.map(([name, index]) => [name, to[index]!]),
    to[rest]!
  ])
]
