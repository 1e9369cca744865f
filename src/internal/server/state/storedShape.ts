/**
 * Remembers what the store holds of a server's state, so that the next write changes only the parts that differ,
 * without reading anything. If a handler adds one item to a cart, the other items are not written.
 *
 * That memory is a tree of _stored shapes_, one for each part of the state. A read or a write creates it, and it never
 * changes. The schema's `StoragePlan` chooses one of three layouts for a part:
 *
 * - `term`: one encoded value, such as a number
 * - `assigns`: field by field, for a struct or a record
 * - `components`: item by item, for a `HashMap` or an array of structs with an `id`
 *
 * 1. `value` is the decoded value of the part, and is the same object that the whole state contains. If a new state
 *    contains this same object, the part is already stored and is not written.
 * 2. `unknownData` is the JSON form of the part if it has fields that the schema does not declare. A write that
 *    replaces the part preserves those fields. An undeclared field that has rows of its own is left untouched.
 * 3. `size` is what the part adds to the size of the state (`rowSize` and `itemSize` in `read.ts`), so a write knows
 *    the size of the new state without visiting its unchanged parts.
 */
import * as HashMap from "effect/HashMap"
import { CodecError, type Path } from "../../base/encoding/codecError.ts"
import { hasUnknownFields, type SchemaShape } from "../../base/encoding/unknownFields.ts"
import * as PersistentMap from "./persistentMap.ts"
import {
  isAssigns,
  isTerm,
  itemsInOrder,
  type StoredAssigns,
  type StoredComponents,
  type StoredNode,
  toJson
} from "./read.ts"
import type { AssignsPlan, ComponentsPlan, StoragePlan } from "./storagePlan.ts"
import { resolvePlan } from "./storagePlan.ts"

/** The layout and decoded value of one part of a state. */
export type StoredShape = TermShape | AssignsShape | ComponentsShape | MismatchedShape | AbsentShape | MovedShape

export interface TermShape {
  readonly kind: "term"
  readonly size: number
  readonly value: unknown
  /** The number of rows over which the encoded value is split. */
  readonly chunkCount: number
  readonly unknownData: unknown
  /**
   * The encoded store keys. They are cached only for a term outside all records and lists, and only after it has
   * changed once, because it is then likely to change again.
   */
  readonly keys: TermKeys | undefined
}

/** The key prefix of a term and the key that it has while it fits in one chunk. */
export interface TermKeys {
  readonly prefix: Uint8Array
  readonly onlyChunk: Uint8Array
}

/** A part that is stored field by field. `entries` is in the store's key order. */
export interface AssignsShape {
  readonly kind: "assigns"
  readonly size: number
  readonly value: unknown
  readonly entries: ReadonlyMap<string, StoredShape>
}

/** A part that is stored item by item. `items` has them by id. */
export interface ComponentsShape {
  readonly kind: "components"
  readonly size: number
  readonly value: unknown
  readonly items: PersistentMap.PersistentMap<ItemShape>
  /** For a map, an upper bound on the order keys of its entries. A new entry gets a later one. */
  readonly lastOrderKey: string | undefined
}

export interface ItemShape {
  /** The item's order key: a stored string by which the items sort. Unlike an index, it survives an insertion. */
  readonly order: string
  readonly shape: StoredShape
}

/** The difference between stored components and a new value. */
export interface ComponentsDiff {
  readonly removed: ReadonlyArray<string>
  /** The items that may have changed. `order` is set if the item gets a new order key. */
  readonly items: ReadonlyArray<{ readonly id: string; readonly order: string | undefined; readonly value: unknown }>
  readonly lastOrderKey?: string | undefined
  /** Builds the new list or map from the decoded values of `items`. */
  readonly buildValue: (decoded: ReadonlyArray<unknown>) => unknown
}

/** A part whose stored layout differs from the current storage plan. The part is rewritten in full when it changes. */
export interface MismatchedShape {
  readonly kind: "other"
  readonly size: number
  readonly value: unknown
  readonly unknownData: unknown
}

/** A field whose value is encoded by omitting its key. */
export interface AbsentShape {
  readonly kind: "absent"
  readonly size: 0
  readonly value: unknown
}

/**
 * A part that has no rows of its own yet. It was stored inside its parent's value, and the parent is now being split
 * across keys.
 */
export interface MovedShape {
  readonly kind: "moved"
  readonly size: 0
  readonly value: typeof OMITTED
  readonly unknownData: unknown
}

/** The placeholder value of an entry that decoding omits, for example because the schema no longer declares it. */
export const OMITTED = Symbol("omitted")

/** Builds the stored shape of a part after a read. `stored` is its parsed rows, and `value` what they decode to. */
export const toStoredShape = (plan: StoragePlan, stored: StoredNode, value: unknown, path: Path): StoredShape => {
  const layout = resolvePlan(plan, value)
  if (isTerm(stored)) {
    const unknownData = retainIfUnknown(layout.shape, stored.json)
    return { kind: "term", size: stored.size, value, chunkCount: stored.chunks.length, unknownData, keys: undefined }
  }
  if (isAssigns(stored) && layout.kind === "assigns") return toAssignsShape(layout, stored, value, path)
  if (!isAssigns(stored) && layout.kind === "components" && matchesItems(layout, stored, value)) {
    return toComponentsShape(layout, stored, value, path)
  }
  return { kind: "other", size: stored.size, value, unknownData: retainIfUnknown(layout.shape, toJson(stored, path)) }
}

/** Returns `data` if it has fields that the schema does not declare, and otherwise `undefined`. */
export const retainIfUnknown = (shape: SchemaShape, data: unknown): unknown =>
  typeof data === "object" && hasUnknownFields(shape, data) ? data : undefined

/** Returns the `unknownData` of a stored shape, if it has any. */
export const getUnknownData = (shape: StoredShape | undefined): unknown =>
  shape !== undefined && "unknownData" in shape ? shape.unknownData : undefined

/** Returns the stored shape of an entry that the schema does not declare. */
export const unknownEntry = (size: number): MismatchedShape => ({
  kind: "other",
  size,
  value: OMITTED,
  unknownData: undefined
})

/**
 * Returns the stored shape of the part `name` of a parent that is being split across keys. `parent` is the parent's old
 * JSON value. Returns `undefined` if that value has no such part.
 */
export const movedShape = (parent: unknown, name: string): MovedShape | undefined =>
  typeof parent === "object" && parent !== null && Object.hasOwn(parent, name)
    ? { kind: "moved", size: 0, value: OMITTED, unknownData: (parent as Record<string, unknown>)[name] }
    : undefined

const toAssignsShape = (plan: AssignsPlan, stored: StoredAssigns, value: unknown, path: Path): AssignsShape => {
  const entries = new Map<string, StoredShape>()
  for (const [name, ref] of stored.entries) {
    const entry = plan.fields.get(name) ?? plan.rest
    const isKnown = entry !== undefined && Object.hasOwn(value as object, name)
    entries.set(
      name,
      isKnown
        ? toStoredShape(entry.plan, ref.stored!, (value as Record<string, unknown>)[name], [...path, name])
        : unknownEntry(ref.stored!.size)
    )
  }
  return { kind: "assigns", size: stored.size, value, entries }
}

/**
 * Returns whether the decoded value corresponds to the stored items. A map's size is not compared: a duplicate key is
 * reported by the id check in `toComponentsShape`.
 */
const matchesItems = ({ isMap }: ComponentsPlan, { items }: StoredComponents, value: unknown): boolean =>
  isMap ? HashMap.isHashMap(value) : Array.isArray(value) && value.length === items.size

const toComponentsShape = (
  plan: ComponentsPlan,
  stored: StoredComponents,
  value: unknown,
  path: Path
): ComponentsShape => {
  const inOrder = itemsInOrder(stored, path)
  const items = PersistentMap.update<ItemShape>(
    PersistentMap.empty,
    (put) =>
      inOrder.forEach(({ id, order, stored }, index) => {
        const itemPath = [...path, id]
        const item = plan.isMap
          ? getPair(value, getItemId(plan, toJson(stored, itemPath)))
          : (value as ReadonlyArray<unknown>)[index]
        if (getItemId(plan, item) !== id) throw new CodecError(itemPath, "the item's id differs from the id in its key")
        put(id, { order, shape: toStoredShape(plan.item, stored, item, itemPath) })
      })
  )
  const { size } = stored
  return { kind: "components", size, value, items, lastOrderKey: plan.isMap ? inOrder.at(-1)?.order : undefined }
}

/** Returns the key-value pair for `key`, or `undefined` if the map has none. */
const getPair = (map: unknown, key: unknown): unknown => {
  const found = HashMap.get(map as HashMap.HashMap<unknown, unknown>, key)
  return found._tag === "Some" ? [key, found.value] : undefined
}

/** Returns the id of a list item or the key of a map pair. Works on both decoded values and their JSON form. */
export const getItemId = ({ isMap }: ComponentsPlan, item: unknown): unknown =>
  (item as Record<string, unknown> | null | undefined)?.[isMap ? 0 : "id"]
