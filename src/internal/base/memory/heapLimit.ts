/** The size of the heap, from which the limits of caches and of waiting requests follow. */
import { getHeapStatistics } from "node:v8"

/** V8's limit includes a young generation of up to this size by default, in which no long-lived data stays. */
const MAX_YOUNG_GENERATION_BYTES = 96 * 2 ** 20

/** Returns the number of bytes that long-lived data can take. */
export const readOldGenerationBytes = (): number => {
  const heapBytes = getHeapStatistics().heap_size_limit
  // A machine with little memory has a smaller young generation.
  return Math.max(heapBytes - MAX_YOUNG_GENERATION_BYTES, heapBytes / 4)
}
