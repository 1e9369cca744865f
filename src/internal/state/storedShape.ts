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
import { type Path, CodecError } from "../encoding/codecError.ts"
import * as PersistentMap from "./persistentMap.ts"
import {
  isAssigns,
  isTerm,
  itemsInOrder,
  toJson,
  type StoredNode,
  type StoredAssigns,
  type StoredComponents
} from "./read.ts"
import type { AssignsPlan, ComponentsPlan, StoragePlan } from "./storagePlan.ts"
import { resolvePlan } from "./storagePlan.ts"
import { hasUnknownFields, type SchemaShape } from "./unknownFields.ts"

/** How a part is stored, and its value (1). */
export type StoredShape = TermShape | AssignsShape | ComponentsShape | MismatchedShape | AbsentShape | MovedShape

export interface TermShape {
  readonly kind: "term"
  readonly value: unknown
  readonly chunkCount: number
  readonly unknownData: unknown
  /** Kept by one of few that has changed: it will change again. */
  readonly keys: TermKeys | undefined
}

/** Where a term lies, and the key of its first piece. */
export interface TermKeys {
  readonly prefix: Uint8Array
  readonly firstChunk: Uint8Array
}

/** Its entries are in the order of their keys in the store. */
export interface AssignsShape {
  readonly kind: "assigns"
  readonly value: unknown
  readonly entries: ReadonlyMap<string, StoredShape>
}

export interface ComponentsShape {
  readonly kind: "components"
  readonly value: unknown
  readonly items: PersistentMap.PersistentMap<ItemShape>
  /** Of a map: no entry has a later order key. */
  readonly lastOrderKey: string | undefined
  /** Of an array: the order keys that its items have. */
  readonly usedOrderKeys: PersistentMap.PersistentMap<true> | undefined
}

export interface ItemShape {
  readonly order: string
  readonly shape: StoredShape
}

/** What makes other components of those that are stored. */
export interface ComponentsDiff {
  readonly removed: ReadonlyArray<string>
  /** The items that may be others than before, with an order key where they get a new one. */
  readonly items: ReadonlyArray<{ readonly id: string; readonly order: string | undefined; readonly value: unknown }>
  readonly lastOrderKey?: string | undefined
  readonly usedOrderKeys?: PersistentMap.PersistentMap<true>
  /** The value of the whole, with what a read gives of those items. */
  readonly buildValue: (decoded: ReadonlyArray<unknown>) => unknown
}

/** Split in another way than the schema says by now: it is replaced as a whole when it changes. */
export interface MismatchedShape {
  readonly kind: "other"
  readonly value: unknown
  readonly unknownData: unknown
}

/** A field whose value is stored as the absence of its key. */
export interface AbsentShape {
  readonly kind: "absent"
  readonly value: unknown
}

/** Nothing is stored here, but was as part of a whole that is split now. */
export interface MovedShape {
  readonly kind: "moved"
  readonly value: typeof OMITTED
  readonly unknownData: unknown
}

/** In place of the value of an entry that decoding leaves out: one that the schema does not know any more. */
export const OMITTED = Symbol("left out")

/** The form of what was read, with its decoded value. */
export const toStoredShape = (plan: StoragePlan, stored: StoredNode, value: unknown, path: Path): StoredShape => {
  const target = resolvePlan(plan, value)
  if (isTerm(stored)) {
    const unknownData = retainIfUnknown(target.shape, stored.json)
    return { kind: "term", value, chunkCount: stored.chunks.length, unknownData, keys: undefined }
  }
  if (isAssigns(stored) && target.kind === "assigns") return toAssignsShape(target, stored, value, path)
  if (!isAssigns(stored) && target.kind === "components" && matchesItems(target, stored, value)) {
    return toComponentsShape(target, stored, value, path)
  }
  return { kind: "other", value, unknownData: retainIfUnknown(target.shape, toJson(stored, path)) }
}

/** Plain data whose schema does not know all of it (2). */
export const retainIfUnknown = (shape: SchemaShape, data: unknown): unknown =>
  typeof data === "object" && hasUnknownFields(shape, data) ? data : undefined

/** What the schema does not know of a form (2). */
export const getUnknownData = (shape: StoredShape | undefined): unknown =>
  shape !== undefined && "unknownData" in shape ? shape.unknownData : undefined

/** An entry that the schema does not know (2). */
export const UNKNOWN_ENTRY: MismatchedShape = { kind: "other", value: OMITTED, unknownData: undefined }

/** A part of a whole that is split now, if it had such a part. */
export const movedShape = (parent: unknown, name: string): MovedShape | undefined =>
  typeof parent === "object" && parent !== null && Object.hasOwn(parent, name)
    ? { kind: "moved", value: OMITTED, unknownData: (parent as Record<string, unknown>)[name] }
    : undefined

const toAssignsShape = (plan: AssignsPlan, stored: StoredAssigns, value: unknown, path: Path): AssignsShape => {
  const entries = new Map<string, StoredShape>()
  for (const [name, slot] of stored.entries) {
    const entry = plan.fields.get(name) ?? plan.rest
    const isKnown = entry !== undefined && Object.hasOwn(value as object, name)
    entries.set(
      name,
      isKnown
        ? toStoredShape(entry.plan, slot.stored!, (value as Record<string, unknown>)[name], [...path, name])
        : UNKNOWN_ENTRY
    )
  }
  return { kind: "assigns", value, entries }
}

/** A map with fewer entries than items has a key twice, which is refused with its item. */
const matchesItems = ({ isMap }: ComponentsPlan, { items }: StoredComponents, value: unknown): boolean =>
  isMap ? HashMap.isHashMap(value) : Array.isArray(value) && value.length === items.size

const toComponentsShape = (plan: ComponentsPlan, stored: StoredComponents, value: unknown, path: Path): ComponentsShape => {
  const inOrder = itemsInOrder(stored, path)
  const items = PersistentMap.update<ItemShape>(PersistentMap.empty, (put) =>
    inOrder.forEach(({ id, order, stored }, index) => {
      const itemPath = [...path, id]
      const item = plan.isMap ? getPair(value, getItemId(plan, toJson(stored, itemPath))) : (value as ReadonlyArray<unknown>)[index]
      if (getItemId(plan, item) !== id) throw new CodecError(itemPath, "an item that has another id")
      put(id, { order, shape: toStoredShape(plan.item, stored, item, itemPath) })
    }))
  if (plan.isMap) return { kind: "components", value, items, lastOrderKey: inOrder.at(-1)?.order, usedOrderKeys: undefined }
  const usedOrderKeys = PersistentMap.update<true>(PersistentMap.empty, (put) => inOrder.forEach(({ order }) => put(order, true)))
  return { kind: "components", value, items, lastOrderKey: undefined, usedOrderKeys }
}

/** The entry of a map with a key, if it has one. */
const getPair = (map: unknown, key: unknown): unknown => {
  const found = HashMap.get(map as HashMap.HashMap<unknown, unknown>, key)
  return found._tag === "Some" ? [key, found.value] : undefined
}

/** The id of an item, or the key of a pair; of their plain data too. */
export const getItemId = ({ isMap }: ComponentsPlan, item: unknown): unknown =>
  (item as Record<string, unknown> | null | undefined)?.[isMap ? 0 : "id"]
