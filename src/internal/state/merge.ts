/**
 * What two changes of one state come to together, entry by entry (rule R20): the entries of assigns, the items of
 * components by their ids, and the order of such a list as one entry. A term is one entry. Where both changed one entry
 * there is no answer, also when both made the same of it: two who count to 6 from 5 have counted to 7.
 */
import * as Equal from "effect/Equal"
import * as HashMap from "effect/HashMap"
import * as Option from "effect/Option"
import type * as Schema from "effect/Schema"
import { isSameDecoded } from "../encoding/canonical.ts"
import type { Path } from "../encoding/codecError.ts"
import { difference, type Entries, mapOf } from "./hashMapDiff.ts"
import { type AssignsPlan, type ComponentsPlan, type Plan, planFor } from "./storagePlan.ts"

/** In place of an entry that is not there. */
const MISSING = Symbol("missing")

/** Lays the changes from `base` to `mine` over `fresh`. Throws `Refused` when a value is not one of the schema. */
export const merge = (
  schema: Schema.Constraint,
  plan: Plan | undefined,
  base: unknown,
  mine: unknown,
  fresh: unknown,
  path: Path
): Option.Option<unknown> => {
  if (isSame(schema, base, mine)) return Option.some(fresh)
  if (isSame(schema, base, fresh)) return Option.some(mine)
  if (plan === undefined || [base, mine, fresh].includes(MISSING)) return Option.none()
  const target = planFor(plan, fresh)
  if (planFor(plan, base) !== target || planFor(plan, mine) !== target) return Option.none()
  switch (target.kind) {
    case "term":
      return Option.none()
    case "assigns":
      return mergeEntries(schema, target, base, mine, fresh, path)
    case "components":
      return target.isMap
        ? mergePairs(schema, base as Entries, mapOf(target, mine, path), fresh as Entries, path)
        : mergeItems(schema, target, base as Items, mine as Items, fresh as Items, path)
  }
}

/** `Equal.equals` rejects most differences cheaply, but it cannot see private fields, and a missed change would be lost. */
const isSame = (schema: Schema.Constraint, a: unknown, b: unknown): boolean =>
  a === b || (a !== MISSING && b !== MISSING && Equal.equals(a, b) && isSameDecoded(schema, a, b))

const mergeEntries = (
  schema: Schema.Constraint,
  plan: AssignsPlan,
  base: unknown,
  mine: unknown,
  fresh: unknown,
  path: Path
): Option.Option<unknown> => {
  const [olds, mines, freshes] = [base, mine, fresh].map((value) => plan.open(value, path))
  const at = (entries: Record<string, unknown>, name: string) => Object.hasOwn(entries, name) ? entries[name] : MISSING
  const merged: Array<readonly [string, unknown]> = []
  for (const name of new Set([...Object.keys(freshes!), ...Object.keys(mines!), ...Object.keys(olds!)])) {
    const entry = plan.fields.get(name) ?? plan.rest
    const value = merge(schema, entry?.plan, at(olds!, name), at(mines!, name), at(freshes!, name), [...path, name])
    if (Option.isNone(value)) return value
    if (value.value !== MISSING) merged.push([name, value.value])
  }
  return Option.some(plan.close(Object.fromEntries(merged), path))
}

/** A map has no order to agree on. */
const mergePairs = (
  schema: Schema.Constraint,
  base: Entries,
  mine: Entries,
  fresh: Entries,
  path: Path
): Option.Option<unknown> => {
  const { removed, set } = difference(base, mine)
  let merged = fresh
  for (const key of [...removed, ...set.map(([key]) => key)]) {
    const at = (map: Entries) => Option.getOrElse(HashMap.get(map, key), () => MISSING)
    const value = merge(schema, undefined, at(base), at(mine), at(fresh), path)
    if (Option.isNone(value)) return value
    merged = value.value === MISSING ? HashMap.remove(merged, key) : HashMap.set(merged, key, value.value)
  }
  return Option.some(merged)
}

type Items = ReadonlyArray<{ readonly id: string }>

const mergeItems = (
  schema: Schema.Constraint,
  plan: ComponentsPlan,
  base: Items,
  mine: Items,
  fresh: Items,
  path: Path
): Option.Option<unknown> => {
  plan.check(mine, path)
  const ids = (items: Items) => items.map((item) => item.id)
  const order = merge(schema, undefined, ids(base), ids(mine), ids(fresh), path)
  if (Option.isNone(order)) return order
  const byId = (items: Items) => new Map<string, unknown>(items.map((item) => [item.id, item]))
  const [olds, mines, freshes] = [byId(base), byId(mine), byId(fresh)]
  const merged: Array<unknown> = []
  for (const id of new Set([...(order.value as ReadonlyArray<string>), ...ids(base)])) {
    const at = (items: ReadonlyMap<string, unknown>) => items.has(id) ? items.get(id) : MISSING
    const value = merge(schema, plan.item, at(olds), at(mines), at(freshes), [...path, id])
    if (Option.isNone(value)) return value
    if (value.value !== MISSING) merged.push(value.value)
  }
  return Option.some(merged)
}
