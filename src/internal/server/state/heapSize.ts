/** Estimates the heap that a decoded state and its stored shape take. The constants were measured on Node.js 24. */
import * as PersistentMap from "./persistentMap.ts"
import type { StoredShape } from "./storedShape.ts"

/** The shape of a part and the entry that holds it. */
const PART_BYTES = 170

/** The position of a list item. */
const ITEM_BYTES = 80

/** The map of a struct's or a list's parts. */
const MAP_BYTES = 200

/** The ratio of a decoded object or array to its encoded size. */
const OBJECT_FACTOR = 4

/** Number of a struct's, record's or list's parts that are examined. The others are assumed to be like them. */
const MAX_SAMPLES = 32

/** Returns the estimated bytes in addition to the shape's stored size. */
export const heapOverhead = (shape: StoredShape): number => {
  if (shape.kind !== "assigns" && shape.kind !== "components") {
    const isFlat = typeof shape.value !== "object" || shape.value instanceof Uint8Array
    return PART_BYTES + (isFlat ? 0 : (OBJECT_FACTOR - 1) * shape.size)
  }
  const parts = shape.kind === "assigns" ? shape.entries : shape.items
  let bytes = 0
  let count = 0
  for (const part of "root" in parts ? PersistentMap.values(parts.root) : parts.values()) {
    bytes += "shape" in part ? ITEM_BYTES + heapOverhead(part.shape) : heapOverhead(part)
    if (++count === MAX_SAMPLES) break
  }
  return PART_BYTES + MAP_BYTES + (count === 0 ? 0 : bytes / count * parts.size)
}
