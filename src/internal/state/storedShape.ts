/**
 * What is known of a state in the store besides its value: how each part of it is stored, and which value a read of
 * that part gives. It is made by a read or by a write, from nothing but what is in the store then, and never changes.
 *
 * 1. `value` is what decoding the stored part gives, the very object that is in the value of the whole. So a part of
 *    a new state that is the same object is stored already.
 * 2. `unknown` is the stored part as plain data, where the schema does not know all of it: what is written in its place
 *    carries that on. An entry that the schema does not know is kept as it lies.
 */
import * as HashMap from "effect/HashMap"
import { type Path, Refused } from "../encoding/codecError.ts"
import * as ById from "./persistentMap.ts"
import {
  isAssigns,
  isTerm,
  itemsInOrder,
  plainOf,
  type Stored,
  type StoredAssigns,
  type StoredComponents
} from "./read.ts"
import type { AssignsPlan, ComponentsPlan, Plan } from "./storagePlan.ts"
import { planFor } from "./storagePlan.ts"
import { hasUnknown, type Shape } from "./unknownFields.ts"

/** How a part is stored, and its value (1). */
export type Form = TermForm | AssignsForm | ComponentsForm | OtherForm | AbsentForm | MovedForm

export interface TermForm {
  readonly kind: "term"
  readonly value: unknown
  readonly pieces: number
  readonly unknown: unknown
  /** Kept by one of few that has changed: it will change again. */
  readonly keys: TermKeys | undefined
}

/** Where a term lies, and the key of its first piece. */
export interface TermKeys {
  readonly prefix: Uint8Array
  readonly first: Uint8Array
}

/** Its entries are in the order of their keys in the store. */
export interface AssignsForm {
  readonly kind: "assigns"
  readonly value: unknown
  readonly entries: ReadonlyMap<string, Form>
}

export interface ComponentsForm {
  readonly kind: "components"
  readonly value: unknown
  readonly items: ById.ById<ItemForm>
  /** Of a map: no entry has a later order key. */
  readonly last: string | undefined
  /** Of an array: the order keys that its items have. */
  readonly taken: ById.ById<true> | undefined
}

export interface ItemForm {
  readonly order: string
  readonly form: Form
}

/** What makes other components of those that are stored. */
export interface Change {
  readonly removed: ReadonlyArray<string>
  /** The items that may be others than before, with an order key where they get a new one. */
  readonly items: ReadonlyArray<{ readonly id: string; readonly order: string | undefined; readonly value: unknown }>
  readonly last?: string | undefined
  readonly taken?: ById.ById<true>
  /** The value of the whole, with what a read gives of those items. */
  readonly valueWith: (read: ReadonlyArray<unknown>) => unknown
}

/** Split in another way than the schema says by now: it is replaced as a whole when it changes. */
export interface OtherForm {
  readonly kind: "other"
  readonly value: unknown
  readonly unknown: unknown
}

/** A field whose value is stored as the absence of its key. */
export interface AbsentForm {
  readonly kind: "absent"
  readonly value: unknown
}

/** Nothing is stored here, but was as part of a whole that is split now. */
export interface MovedForm {
  readonly kind: "moved"
  readonly value: typeof LEFT_OUT
  readonly unknown: unknown
}

/** In place of the value of an entry that decoding leaves out: one that the schema does not know any more. */
export const LEFT_OUT = Symbol("left out")

/** The form of what was read, with its decoded value. */
export const formOf = (plan: Plan, stored: Stored, value: unknown, path: Path): Form => {
  const target = planFor(plan, value)
  if (isTerm(stored)) {
    const unknown = unknownIn(target.shape, stored.plain)
    return { kind: "term", value, pieces: stored.pieces.length, unknown, keys: undefined }
  }
  if (isAssigns(stored) && target.kind === "assigns") return ofEntries(target, stored, value, path)
  if (!isAssigns(stored) && target.kind === "components" && isOfItems(target, stored, value)) {
    return ofItems(target, stored, value, path)
  }
  return { kind: "other", value, unknown: unknownIn(target.shape, plainOf(stored, path)) }
}

/** Plain data whose schema does not know all of it (2). */
export const unknownIn = (shape: Shape, data: unknown): unknown =>
  typeof data === "object" && hasUnknown(shape, data) ? data : undefined

/** What the schema does not know of a form (2). */
export const unknownOf = (form: Form | undefined): unknown =>
  form !== undefined && "unknown" in form ? form.unknown : undefined

/** An entry that the schema does not know (2). */
export const LEFT_ALONE: OtherForm = { kind: "other", value: LEFT_OUT, unknown: undefined }

/** A part of a whole that is split now, if it had such a part. */
export const movedFrom = (whole: unknown, name: string): MovedForm | undefined =>
  typeof whole === "object" && whole !== null && Object.hasOwn(whole, name)
    ? { kind: "moved", value: LEFT_OUT, unknown: (whole as Record<string, unknown>)[name] }
    : undefined

const ofEntries = (plan: AssignsPlan, stored: StoredAssigns, value: unknown, path: Path): AssignsForm => {
  const entries = new Map<string, Form>()
  for (const [name, holder] of stored.entries) {
    const entry = plan.fields.get(name) ?? plan.rest
    const known = entry !== undefined && Object.hasOwn(value as object, name)
    entries.set(
      name,
      known
        ? formOf(entry.plan, holder.stored!, (value as Record<string, unknown>)[name], [...path, name])
        : LEFT_ALONE
    )
  }
  return { kind: "assigns", value, entries }
}

/** A map with fewer entries than items has a key twice, which is refused with its item. */
const isOfItems = ({ isMap }: ComponentsPlan, { items }: StoredComponents, value: unknown): boolean =>
  isMap ? HashMap.isHashMap(value) : Array.isArray(value) && value.length === items.size

const ofItems = (plan: ComponentsPlan, stored: StoredComponents, value: unknown, path: Path): ComponentsForm => {
  const inOrder = itemsInOrder(stored, path)
  const items = ById.changed<ItemForm>(ById.empty, (put) =>
    inOrder.forEach(({ id, order, stored }, at) => {
      const here = [...path, id]
      const item = plan.isMap ? pairOf(value, idOf(plan, plainOf(stored, here))) : (value as ReadonlyArray<unknown>)[at]
      if (idOf(plan, item) !== id) throw new Refused(here, "an item that has another id")
      put(id, { order, form: formOf(plan.item, stored, item, here) })
    }))
  if (plan.isMap) return { kind: "components", value, items, last: inOrder.at(-1)?.order, taken: undefined }
  const taken = ById.changed<true>(ById.empty, (put) => inOrder.forEach(({ order }) => put(order, true)))
  return { kind: "components", value, items, last: undefined, taken }
}

/** The entry of a map with a key, if it has one. */
const pairOf = (map: unknown, key: unknown): unknown => {
  const found = HashMap.get(map as HashMap.HashMap<unknown, unknown>, key)
  return found._tag === "Some" ? [key, found.value] : undefined
}

/** The id of an item, or the key of a pair; of their plain data too. */
export const idOf = ({ isMap }: ComponentsPlan, item: unknown): unknown =>
  (item as Record<string, unknown> | null | undefined)?.[isMap ? 0 : "id"]
