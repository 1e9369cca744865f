/**
 * Three-way merge of two concurrent changes to a state. A locked handler runs outside any transaction, and a priority
 * message can change the state meanwhile. Storing the handler's result as it is would undo that change.
 *
 * The units of merging follow the storage plan (`storagePlan.ts`): a part that is stored as one value (a term), one
 * field of a struct or record (assigns), one item of a list or map (components), and the order of a list. The merge
 * fails if both sides changed the same unit, even to the same value: two increments from 5 to 6 should have produced 7.
 */
import * as Equal from "effect/Equal"
import * as HashMap from "effect/HashMap"
import * as Option from "effect/Option"
import type * as Schema from "effect/Schema"
import { isSameDecoded } from "../../base/encoding/canonical.ts"
import type { Path } from "../../base/encoding/codecError.ts"
import { diffEntries, type StringHashMap, validateMap } from "./hashMapDiff.ts"
import { type AssignsPlan, type ComponentsPlan, resolvePlan, type StoragePlan } from "./storagePlan.ts"

/** Represents an absent entry. */
const MISSING = Symbol("missing")

/**
 * Applies the changes from `base` to `ours` on top of `theirs`. Returns `None` on a conflict. Throws `CodecError` if a
 * value does not match the schema.
 */
export const merge = (
  schema: Schema.Constraint,
  plan: StoragePlan | undefined,
  base: unknown,
  ours: unknown,
  theirs: unknown,
  path: Path
): Option.Option<unknown> => {
  if (isSame(schema, base, ours)) return Option.some(theirs)
  if (isSame(schema, base, theirs)) return Option.some(ours)
  if (plan === undefined || [base, ours, theirs].includes(MISSING)) return Option.none()
  const target = resolvePlan(plan, theirs)
  if (resolvePlan(plan, base) !== target || resolvePlan(plan, ours) !== target) return Option.none()
  switch (target.kind) {
    case "term":
      return Option.none()
    case "assigns":
      return mergeEntries(schema, target, base, ours, theirs, path)
    case "components":
      return target.isMap
        ? mergePairs(schema, base as StringHashMap, validateMap(target, ours, path), theirs as StringHashMap, path)
        : mergeItems(schema, target, base as Items, ours as Items, theirs as Items, path)
  }
}

/**
 * Tests for equality. `Equal.equals` finds most differences cheaply, but it cannot see private fields. A change that it
 * missed would be lost in the merge, so `isSameDecoded` confirms each match.
 */
const isSame = (schema: Schema.Constraint, a: unknown, b: unknown): boolean =>
  a === b || (a !== MISSING && b !== MISSING && Equal.equals(a, b) && isSameDecoded(schema, a, b))

const mergeEntries = (
  schema: Schema.Constraint,
  plan: AssignsPlan,
  base: unknown,
  ours: unknown,
  theirs: unknown,
  path: Path
): Option.Option<unknown> => {
  const [baseEntries, ourEntries, theirEntries] = [base, ours, theirs].map((value) => plan.toEntries(value, path))
  const lookup = (entries: Record<string, unknown>, name: string) =>
    Object.hasOwn(entries, name) ? entries[name] : MISSING
  const merged: Array<readonly [string, unknown]> = []
  const names = new Set([...Object.keys(theirEntries!), ...Object.keys(ourEntries!), ...Object.keys(baseEntries!)])
  for (const name of names) {
    const entry = plan.fields.get(name) ?? plan.rest
    const value = merge(
      schema,
      entry?.plan,
      lookup(baseEntries!, name),
      lookup(ourEntries!, name),
      lookup(theirEntries!, name),
      [...path, name]
    )
    if (Option.isNone(value)) return value
    if (value.value !== MISSING) merged.push([name, value.value])
  }
  return Option.some(plan.fromEntries(Object.fromEntries(merged), path))
}

/** Merges maps by key. Unlike a list, a map has no order to merge. */
const mergePairs = (
  schema: Schema.Constraint,
  base: StringHashMap,
  ours: StringHashMap,
  theirs: StringHashMap,
  path: Path
): Option.Option<unknown> => {
  const { removed, set } = diffEntries(base, ours)
  let merged = theirs
  for (const key of [...removed, ...set.map(([key]) => key)]) {
    const lookup = (map: StringHashMap) => Option.getOrElse(HashMap.get(map, key), () => MISSING)
    const value = merge(schema, undefined, lookup(base), lookup(ours), lookup(theirs), path)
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
  ours: Items,
  theirs: Items,
  path: Path
): Option.Option<unknown> => {
  plan.check(ours, path)
  const ids = (items: Items) => items.map((item) => item.id)
  const order = merge(schema, undefined, ids(base), ids(ours), ids(theirs), path)
  if (Option.isNone(order)) return order
  const byId = (items: Items) => new Map<string, unknown>(items.map((item) => [item.id, item]))
  const [baseEntries, ourEntries, theirEntries] = [byId(base), byId(ours), byId(theirs)]
  const merged: Array<unknown> = []
  for (const id of new Set([...(order.value as ReadonlyArray<string>), ...ids(base)])) {
    const lookup = (items: ReadonlyMap<string, unknown>) => items.has(id) ? items.get(id) : MISSING
    const value = merge(schema, plan.item, lookup(baseEntries), lookup(ourEntries), lookup(theirEntries), [...path, id])
    if (Option.isNone(value)) return value
    if (value.value !== MISSING) merged.push(value.value)
  }
  return Option.some(merged)
}
