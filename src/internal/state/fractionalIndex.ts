/**
 * The order of components: each item has an order key, and items sort as their keys do. A key between any two can be
 * made, so that an item is put somewhere without touching the others.
 *
 * 1. A reorder gives new keys to the fewest items: those that are not in a longest run of items still in order.
 * 2. Keys stay short. One behind the last, or before the first, is a number that counts on. One between two can be
 *    a character longer than both every few times; where that made one too long, the neighbours get new keys too, as
 *    few as make all of them short again.
 */
import { generateKeyBetween, generateNKeysBetween } from "fractional-indexing"

/** No key is longer. */
export const ORDER_LIMIT_BYTES = 64

/** What a renewal of keys must reach, so that the next one is hundreds of insertions away (2). */
const RENEWED_BYTES = 24

/** A renewal first takes so many neighbours on each side, then twice as many, and so on. */
const FIRST_NEIGHBOURS = 32

const INTEGER_HEAD = /^[A-Za-z]/
const DIGITS = /^[0-9A-Za-z]*$/
const SMALLEST = `A${"0".repeat(26)}`

/** Whether text from a store is an order key that others can be made next to. */
export const isOrderKey = (text: string): boolean => {
  if (text.length > ORDER_LIMIT_BYTES || !INTEGER_HEAD.test(text) || !DIGITS.test(text)) return false
  const head = text.charCodeAt(0)
  const integer = head >= 97 ? head - 97 + 2 : 90 - head + 2
  if (text.length < integer || text === SMALLEST) return false
  return text.length === integer || !text.endsWith("0")
}

/** The key behind the last one, if there is any (2). */
export const orderAfter = (last: string | undefined): string => generateKeyBetween(last ?? null, null)

/**
 * Keys for the `open` places of a list, which ascend, between those that `orderAt` gives for the others. Neighbours may get
 * new keys too (2).
 */
export const newOrders = (
  length: number,
  open: ReadonlyArray<number>,
  orderAt: (at: number) => string | undefined
): ReadonlyMap<number, string | undefined> => {
  const made = new Map<number, string | undefined>()
  for (const at of open) made.set(at, undefined)
  const orders: Orders = { length, get: (at) => at < 0 || at >= length || made.has(at) ? made.get(at) : orderAt(at) }
  for (const at of open) {
    if (made.get(at) !== undefined) continue
    const run = runFrom(orders, at)
    const between = keysFor(orders, at, run)
    const { keys, low } = between.keys.every(isOrderKey) ? between : renewed(orders, at, run)
    keys.forEach((key, i) => made.set(low + i, key))
  }
  return made
}

/** The keys of a list so far. */
interface Orders {
  readonly length: number
  readonly get: (at: number) => string | undefined
}

interface IdempotencyRecords {
  readonly keys: ReadonlyArray<string>
  readonly low: number
}

/** Where the places without a key that begin at `at` end. */
const runFrom = (orders: Orders, at: number): number => {
  let end = at
  while (end < orders.length && orders.get(end) === undefined) end++
  return end
}

const keysFor = (orders: Orders, low: number, high: number): IdempotencyRecords => ({
  keys: generateNKeysBetween(orders.get(low - 1) ?? null, orders.get(high) ?? null, high - low),
  low
})

/** New keys for a run and as many neighbours as it takes to make them short. */
const renewed = (orders: Orders, at: number, run: number): IdempotencyRecords => {
  for (let take = FIRST_NEIGHBOURS;; take *= 2) {
    const low = Math.max(0, at - take)
    const high = runFrom(orders, Math.min(orders.length, run + take))
    const keyed = keysFor(orders, low, high)
    if (keyed.keys.every(isShort) || low === 0 && high === orders.length) return keyed
  }
}

const isShort = (key: string): boolean => key.length <= RENEWED_BYTES

/** Which of some distinct keys to keep in place so that the others are the fewest: a longest increasing run (1). */
export const longestIncreasing = <K extends string | number>(keys: ReadonlyArray<K>): ReadonlySet<K> => {
  // ends[k]: where the smallest last key of a run of k + 1 is
  const ends: Array<number> = []
  const before = new Int32Array(keys.length)
  for (let i = 0; i < keys.length; i++) {
    let low = 0
    let high = ends.length
    while (low < high) {
      const middle = (low + high) >> 1
      if (keys[ends[middle]!]! < keys[i]!) low = middle + 1
      else high = middle
    }
    before[i] = low === 0 ? -1 : ends[low - 1]!
    ends[low] = i
  }
  const kept = new Set<K>()
  for (let i = ends.at(-1) ?? -1; i >= 0; i = before[i]!) kept.add(keys[i]!)
  return kept
}
