/**
 * What changed of a list of items with ids. What did not change costs one copy and one comparison of its reference; where
 * items moved, all between the first change and the last are looked up too.
 *
 * 1. The change is found by the old array, which a handler may have changed in place. Not all of that can be noticed, but
 *    what is written can be read: as many items as the list has, each in a place of its own.
 */
import { type Path, Refused } from "../encoding/codecError.ts"
import { longestIncreasing, newOrders } from "./fractionalIndex.ts"
import * as ById from "./persistentMap.ts"
import { type ComponentsPlan, refusal } from "./storagePlan.ts"
import type { Change, ComponentsForm, ItemForm } from "./storedShape.ts"

type List = ReadonlyArray<{ readonly id: string }>

/** The problem after which the previous value is not what the store has (1). */
export const CHANGED_IN_PLACE = "the array was changed in place: change a copy of it"

/** Throws `Refused` when the value is no such list. */
export const changeOfList = (
  plan: ComponentsPlan,
  previous: ComponentsForm | undefined,
  value: unknown,
  path: Path
): Change => {
  if (!Array.isArray(value) || value.length < plan.least) throw refusal(plan.codec, value, path)
  plan.check(value, path)
  // the given one stays its maker's, who may change it
  const list = [...value]
  const forms = previous?.items ?? ById.empty
  const old = (previous?.value ?? []) as List
  if (old.length !== forms.size) throw new Refused(path, CHANGED_IN_PLACE)
  const { added, differing, hasMoved, removed } = compare(plan, old, forms, list, path)
  const orderAt = (at: number) => ById.get(forms, list[at].id)?.order
  const orders = newOrders(
    list.length,
    hasMoved ? misplaced(differing[0]!, differing.at(-1)!, orderAt) : added,
    orderAt
  )
  // most that differ after a move only stand elsewhere
  const others = hasMoved ? differing.filter((at) => ById.get(forms, list[at].id)?.form.value !== list[at]) : differing
  const places = orders.size === 0 ? others : [...new Set([...others, ...orders.keys()])]
  const items = places.map((at) => ({ id: list[at].id, order: orders.get(at), value: list[at] }))
  const taken = takenAfter(previous, removed, items)
  if (taken.size !== list.length || sizeAfter(forms, removed, items) !== list.length) {
    throw new Refused(path, CHANGED_IN_PLACE)
  }
  return {
    removed,
    items,
    taken,
    valueWith: (read) => {
      places.forEach((at, i) => list[at] = read[i])
      return list
    }
  }
}

/** How many items the store has after a change; `undefined` where that is no change of what it has (1). */
const sizeAfter = (
  forms: ById.ById<ItemForm>,
  removed: Change["removed"],
  items: Change["items"]
): number | undefined => {
  const isNew = (id: string) => ById.get(forms, id) === undefined
  const ids = removed.concat(items.map(({ id }) => id))
  if (removed.some(isNew) || new Set(ids).size < ids.length) return undefined
  return forms.size - removed.length + ids.filter(isNew).length
}

const takenAfter = (
  previous: ComponentsForm | undefined,
  removed: Change["removed"],
  items: Change["items"]
): ById.ById<true> =>
  ById.changed<true>(previous?.taken ?? ById.empty, (put) => {
    const placed = items.filter(({ order }) => order !== undefined)
    for (const id of removed.concat(placed.map(({ id }) => id))) {
      const old = previous && ById.get(previous.items, id)
      if (old !== undefined) put(old.order, undefined)
    }
    for (const { order } of placed) put(order!, true)
  })

/** Goes through both lists at once. An old item that is passed over was removed, unless it comes later. */
const compare = (plan: ComponentsPlan, old: List, forms: ById.ById<ItemForm>, list: List, path: Path) => {
  const differing: Array<number> = []
  const added = new Map<string, number>()
  const passed = new Set<string>()
  let hasMoved = false
  let from = 0
  for (let at = 0; at < list.length; at++) {
    const same = countSame(old, from, list, at)
    from += same
    at += same
    if (at === list.length) break
    differing.push(at)
    const id = list[at]?.id
    if (typeof id !== "string") throw refusal(plan.codec, list, path)
    if (passed.delete(id)) hasMoved = true
    else if (ById.get(forms, id) === undefined) {
      if (added.has(id)) throw twice(id, path)
      added.set(id, at)
    } else {
      while (from < old.length && old[from]!.id !== id) passed.add(old[from++]!.id)
      if (from++ === old.length) throw twice(id, path)
    }
  }
  while (from < old.length) passed.add(old[from++]!.id)
  return { differing, added: [...added.values()], hasMoved, removed: [...passed] }
}

const countSame = (old: List, from: number, list: List, at: number): number => {
  const most = Math.min(old.length - from, list.length - at)
  let count = 0
  // `===` would fetch each item, to see whether it is a number
  while (count < most && Object.is(old[from + count], list[at + count])) count++
  return count
}

const twice = (id: string, path: Path): Refused =>
  new Refused(path, `two items have the id ${JSON.stringify(id)}: ids must differ within a list`)

/** The fewest places from `first` to `last` that need a new order key. */
const misplaced = (first: number, last: number, orderAt: (at: number) => string | undefined): ReadonlyArray<number> => {
  const orders = Array.from({ length: last - first + 1 }, (_, i) => orderAt(first + i))
  const stay = longestIncreasing(orders.filter((order) => order !== undefined))
  return orders.flatMap((order, i) => order !== undefined && stay.has(order) ? [] : first + i)
}
