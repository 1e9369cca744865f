/**
 * Estimates the heap that a cached state takes, for the budget `maxCacheBytes`. Its stored size would be too low,
 * because a state of many small parts takes several times as much memory. The estimate walks the stored shape, a tree
 * with a node for each part, in which `assigns` are structs or records, and `components` are lists or maps. The
 * constants were measured on Node.js 24.
 */
import { valueBytes } from "../../base/memory/valueSize.ts"
import * as PersistentMap from "./persistentMap.ts"
import { getUnknownData, type StoredShape } from "./storedShape.ts"

/** The shape of a part and the entry that holds it. */
const PART_BYTES = 170

/** The position of a list item. */
const ITEM_BYTES = 80

/** The map of a struct's or a list's parts. */
const MAP_BYTES = 200

/** Visits every part, because a few of them can hold most of a state. */
export const heapBytes = (shape: StoredShape): number => {
  if (shape.kind !== "assigns" && shape.kind !== "components") {
    // A value can hide its contents, as a `Redacted` does.
    const bytes = Math.max(shape.size, valueBytes(shape.value, shape.size))
    return PART_BYTES + bytes + valueBytes(getUnknownData(shape))
  }
  let bytes = PART_BYTES + MAP_BYTES
  if (shape.kind === "assigns") {
    for (const [name, entry] of shape.entries) bytes += name.length + heapBytes(entry)
  } else {
    PersistentMap.forEach(shape.items.root, (item) => {
      bytes += ITEM_BYTES + heapBytes(item.shape)
    })
  }
  return bytes
}
