/**
 * Finds the added, changed, moved and removed items of a list in a server's state, so that only those are written. Each
 * item is stored under its id, with an order key by which the items sort. An unchanged item costs one reference copy
 * and one reference comparison. If items moved, all items between the first and the last change are also looked up by
 * id.
 */
import { type CodecError, type Path, Unstorable } from "../../base/encoding/codecError.ts"
import { assignOrderKeys, longestIncreasing } from "./fractionalIndex.ts"
import * as PersistentMap from "./persistentMap.ts"
import { type ComponentsPlan, schemaMismatchError } from "./storagePlan.ts"
import type { ComponentsDiff, ComponentsShape, ItemShape } from "./storedShape.ts"

type List = ReadonlyArray<{ readonly id: string }>

/** Returns the diff from the stored list to `value`. Throws `CodecError` if `value` is not a valid list. */
export const diffList = (
  plan: ComponentsPlan,
  previous: ComponentsShape | undefined,
  value: unknown,
  path: Path
): ComponentsDiff => {
  if (!Array.isArray(value) || value.length < plan.minLength) throw schemaMismatchError(plan.codec, value, path)
  plan.check(value, path)
  // Copy the array, because the handler still owns it and may mutate it.
  const list = [...value]
  const storedItems = previous?.items ?? PersistentMap.empty
  // Comparing the elements of a frozen array is several times slower than copying it first.
  const old = [...(previous?.value ?? []) as List]
  const { added, differing, hasMoved, removed } = compare(plan, old, storedItems, list, path)
  const orderAt = (index: number) => PersistentMap.get(storedItems, list[index].id)?.order
  const orders = assignOrderKeys(
    list.length,
    hasMoved ? indexesToReorder(differing[0]!, differing.at(-1)!, orderAt) : added,
    orderAt
  )
  // After a move, most differing items have only shifted to another index, so exclude the items whose stored value is
  // unchanged.
  const changedIndexes = hasMoved
    ? differing.filter((index) => PersistentMap.get(storedItems, list[index].id)?.shape.value !== list[index])
    : differing
  // Usually only added items get order keys, and they are in `changedIndexes`. Other items get new ones after a move,
  // or when keys have grown too long and `assignOrderKeys` has replaced those of the neighbours.
  const hasOtherOrders = hasMoved || orders.size > added.length
  const indexes = hasOtherOrders ? [...new Set([...changedIndexes, ...orders.keys()])] : changedIndexes
  const items = indexes.map((index) => ({ id: list[index].id, order: orders.get(index), value: list[index] }))
  return {
    removed,
    items,
    buildValue: (decoded) => {
      for (let i = 0; i < indexes.length; i++) list[indexes[i]!] = decoded[i]
      return Object.freeze(list)
    }
  }
}

/**
 * Compares the old and the new list in one pass. The pass can skip old items. A skipped item has moved if it appears
 * later in the new list. Otherwise it was removed.
 */
const compare = (
  plan: ComponentsPlan,
  old: List,
  storedItems: PersistentMap.PersistentMap<ItemShape>,
  list: List,
  path: Path
) => {
  const differing: Array<number> = []
  const added = new Map<string, number>()
  const skipped = new Set<string>()
  let hasMoved = false
  let oldIndex = 0
  for (let index = 0; index < list.length; index++) {
    const same = countSame(old, oldIndex, list, index)
    oldIndex += same
    index += same
    if (index === list.length) break
    differing.push(index)
    const id = list[index]?.id
    if (typeof id !== "string") throw schemaMismatchError(plan.codec, list, path)
    const wasSkipped = skipped.delete(id)
    if (wasSkipped) hasMoved = true
    else if (PersistentMap.get(storedItems, id) === undefined) {
      if (added.has(id)) throw duplicateIdError(id, path)
      added.set(id, index)
    } else {
      for (; oldIndex < old.length && old[oldIndex]!.id !== id; oldIndex++) skipped.add(old[oldIndex]!.id)
      if (oldIndex === old.length) throw duplicateIdError(id, path)
      oldIndex++
    }
  }
  for (; oldIndex < old.length; oldIndex++) skipped.add(old[oldIndex]!.id)
  return { differing, added: [...added.values()], hasMoved, removed: [...skipped] }
}

const countSame = (old: List, oldIndex: number, list: List, index: number): number => {
  const maxCount = Math.min(old.length - oldIndex, list.length - index)
  let count = 0
  // `Object.is` is faster here than `===`, which would dereference each item to check whether it is a number.
  while (count < maxCount && Object.is(old[oldIndex + count], list[index + count])) count++
  return count
}

const duplicateIdError = (id: string, path: Path): CodecError =>
  new Unstorable(path, `duplicate item id ${JSON.stringify(id)}. Ids must be unique within a list`)

/** Returns the smallest set of indexes from `first` to `last` that need a new order key. */
const indexesToReorder = (
  first: number,
  last: number,
  orderAt: (index: number) => string | undefined
): ReadonlyArray<number> => {
  const orders = Array.from({ length: last - first + 1 }, (_, i) => orderAt(first + i))
  const unmoved = longestIncreasing(orders.filter((order) => order !== undefined))
  return orders.flatMap((order, i) => order !== undefined && unmoved.has(order) ? [] : first + i)
}
