/**
 * What changed of a list of items with ids. What did not change costs one copy and one comparison of its reference; where
 * items moved, all between the first change and the last are looked up too.
 */
import { type Path, Refused } from "../data/problem.ts"
import * as ById from "./byId.ts"
import type { Change, ComponentsForm, ItemForm } from "./form.ts"
import { longestIncreasing, newOrders } from "./order.ts"
import { type ComponentsPlan, refusal } from "./plan.ts"

type List = ReadonlyArray<{ readonly id: string }>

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
  const { added, differing, hasMoved, removed } = compare(plan, (previous?.value ?? []) as List, forms, list, path)
  const orderAt = (at: number) => ById.get(forms, list[at].id)?.order
  const orders = newOrders(
    list.length,
    hasMoved ? misplaced(differing[0]!, differing.at(-1)!, orderAt) : added,
    orderAt
  )
  const places = orders.size === 0 ? differing : [...new Set([...differing, ...orders.keys()])]
  const items = places.map((at) => ({ id: list[at].id, order: orders.get(at), value: list[at] }))
  const taken = takenAfter(previous, removed, items)
  // neighbours were found by the old array; two items in one place could never be read again
  if (taken.size !== forms.size - removed.length + added.length) {
    throw new Refused(path, "the array was changed in place: change a copy of it")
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
  while (count < most && old[from + count] === list[at + count]) count++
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
