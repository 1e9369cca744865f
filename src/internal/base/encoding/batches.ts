/**
 * Splits items, in order, into batches within both limits. An item that exceeds `maxBytes` gets a batch of its own.
 * Callers use it to keep each transaction of some bulk work small.
 */
export const splitIntoBatches = <A>(
  items: Iterable<A>,
  bytesOf: (item: A) => number,
  { maxBytes, maxItems }: { readonly maxBytes: number; readonly maxItems: number }
): ReadonlyArray<ReadonlyArray<A>> => {
  const batches: Array<Array<A>> = []
  // The size of the last batch. It is infinite at first, so that the first item starts a batch.
  let bytes = Infinity
  for (const item of items) {
    const size = bytesOf(item)
    if (bytes + size > maxBytes || batches.at(-1)!.length === maxItems) {
      batches.push([])
      bytes = 0
    }
    batches.at(-1)!.push(item)
    bytes += size
  }
  return batches
}
