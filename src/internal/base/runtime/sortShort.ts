const MAX_INSERTED = 16

/** Like `Array#sort`, for arrays that are usually short. `sort` allocates a kilobyte, however short the array is. */
export const sortShort = <A>(items: Array<A>, compare: (a: A, b: A) => number): Array<A> => {
  if (items.length > MAX_INSERTED) return items.sort(compare)
  for (let next = 1; next < items.length; next++) {
    const item = items[next]!
    let index = next
    for (; index > 0 && compare(items[index - 1]!, item) > 0; index--) items[index] = items[index - 1]!
    items[index] = item
  }
  return items
}
