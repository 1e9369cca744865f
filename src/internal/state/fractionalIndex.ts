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
export const MAX_ORDER_KEY_BYTES = 64

/** What a renewal of keys must reach, so that the next one is hundreds of insertions away (2). */
const MAX_REBALANCED_KEY_BYTES = 24

/** A renewal first takes so many neighbours on each side, then twice as many, and so on. */
const INITIAL_REBALANCE_RADIUS = 32

const INTEGER_HEAD = /^[A-Za-z]/
const DIGITS = /^[0-9A-Za-z]*$/
const SMALLEST = `A${"0".repeat(26)}`

/** Whether text from a store is an order key that others can be made next to. */
export const isOrderKey = (key: string): boolean => {
  if (key.length > MAX_ORDER_KEY_BYTES || !INTEGER_HEAD.test(key) || !DIGITS.test(key)) return false
  const head = key.charCodeAt(0)
  const integer = head >= 97 ? head - 97 + 2 : 90 - head + 2
  if (key.length < integer || key === SMALLEST) return false
  return key.length === integer || !key.endsWith("0")
}

/** The key behind the last one, if there is any (2). */
export const orderKeyAfter = (last: string | undefined): string => generateKeyBetween(last ?? null, null)

/**
 * Keys for the `open` places of a list, which ascend, between those that `orderAt` gives for the others. Neighbours may get
 * new keys too (2).
 */
export const assignOrderKeys = (
  length: number,
  unassigned: ReadonlyArray<number>,
  orderAt: (index: number) => string | undefined
): ReadonlyMap<number, string | undefined> => {
  const assigned = new Map<number, string | undefined>()
  for (const index of unassigned) assigned.set(index, undefined)
  const orders: OrderKeys = { length, get: (index) => index < 0 || index >= length || assigned.has(index) ? assigned.get(index) : orderAt(index) }
  for (const index of unassigned) {
    if (assigned.get(index) !== undefined) continue
    const runEnd = unassignedRunEnd(orders, index)
    const between = generateKeys(orders, index, runEnd)
    const { keys, low } = between.keys.every(isOrderKey) ? between : rebalance(orders, index, runEnd)
    keys.forEach((key, i) => assigned.set(low + i, key))
  }
  return assigned
}

/** The keys of a list so far. */
interface OrderKeys {
  readonly length: number
  readonly get: (index: number) => string | undefined
}

interface KeyRun {
  readonly keys: ReadonlyArray<string>
  readonly low: number
}

/** Where the places without a key that begin at `at` end. */
const unassignedRunEnd = (orders: OrderKeys, index: number): number => {
  let end = index
  while (end < orders.length && orders.get(end) === undefined) end++
  return end
}

const generateKeys = (orders: OrderKeys, low: number, high: number): KeyRun => ({
  keys: generateNKeysBetween(orders.get(low - 1) ?? null, orders.get(high) ?? null, high - low),
  low
})

/** New keys for a run and as many neighbours as it takes to make them short. */
const rebalance = (orders: OrderKeys, index: number, runEnd: number): KeyRun => {
  for (let radius = INITIAL_REBALANCE_RADIUS;; radius *= 2) {
    const low = Math.max(0, index - radius)
    const high = unassignedRunEnd(orders, Math.min(orders.length, runEnd + radius))
    const candidate = generateKeys(orders, low, high)
    if (candidate.keys.every(isShort) || low === 0 && high === orders.length) return candidate
  }
}

const isShort = (key: string): boolean => key.length <= MAX_REBALANCED_KEY_BYTES

/** Which of some distinct keys to keep in place so that the others are the fewest: a longest increasing run (1). */
export const longestIncreasing = <K extends string | number>(keys: ReadonlyArray<K>): ReadonlySet<K> => {
  // ends[k]: where the smallest last key of a run of k + 1 is
  const ends: Array<number> = []
  const predecessors = new Int32Array(keys.length)
  for (let i = 0; i < keys.length; i++) {
    let low = 0
    let high = ends.length
    while (low < high) {
      const middle = (low + high) >> 1
      if (keys[ends[middle]!]! < keys[i]!) low = middle + 1
      else high = middle
    }
    predecessors[i] = low === 0 ? -1 : ends[low - 1]!
    ends[low] = i
  }
  const subsequence = new Set<K>()
  for (let i = ends.at(-1) ?? -1; i >= 0; i = predecessors[i]!) subsequence.add(keys[i]!)
  return subsequence
}
