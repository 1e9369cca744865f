/** Binary search in sorted arrays. */

/** Returns the number of leading items that satisfy `isBefore`, which no later item does. */
export const countBefore = <A>(items: ReadonlyArray<A>, isBefore: (item: A) => boolean): number => {
  let low = 0
  let high = items.length
  while (low < high) {
    const middle = (low + high) >> 1
    if (isBefore(items[middle]!)) low = middle + 1
    else high = middle
  }
  return low
}

/** Returns the index of the first element of the sorted `keys` that is greater than or equal to `key`. */
export const lowerBound = (keys: ReadonlyArray<string>, key: string): number =>
  countBefore(keys, (other) => other < key)
