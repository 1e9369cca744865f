/**
 * Orders the items of a list that a state stores item by item, by fractional indexing. Each item has an order key, and
 * items sort by that key. A new key can be generated between any two keys, so inserting or moving an item does not
 * rewrite the others.
 *
 * 1. A reorder assigns new keys to as few items as possible: only to items outside a longest increasing subsequence.
 * 2. Keys stay short. Appending and prepending increment or decrement an integer. Repeated insertion between two keys
 *    adds a character every few insertions. When a key becomes too long, its neighbours are rebalanced, in the smallest
 *    window that makes all keys in it short again.
 */
import { generateKeyBetween, generateNKeysBetween } from "fractional-indexing"
import { countBefore } from "../../base/collections/binarySearch.ts"

/** Maximum length of an order key. */
export const MAX_ORDER_KEY_BYTES = 64

/**
 * Maximum key length after a rebalance. It leaves space for hundreds of insertions before the next rebalance.
 */
const MAX_REBALANCED_KEY_BYTES = 24

/**
 * Number of neighbours on each side that a rebalance tries first. The number doubles until the keys are short enough.
 */
const INITIAL_REBALANCE_RADIUS = 32

const INTEGER_HEAD = /^[A-Za-z]/
const DIGITS = /^[0-9A-Za-z]*$/
const LOWER_A = "a".charCodeAt(0)
const UPPER_Z = "Z".charCodeAt(0)
const SMALLEST = `A${"0".repeat(26)}`

/** Returns whether a string is a valid order key, next to which other keys can be generated. */
export const isOrderKey = (key: string): boolean => {
  if (key.length > MAX_ORDER_KEY_BYTES || !INTEGER_HEAD.test(key) || !DIGITS.test(key)) return false
  const head = key.charCodeAt(0)
  // The first letter gives the length of the integer part: 2 for "a" and "Z", 3 for "b" and "Y", and so on.
  const integerLength = 2 + (head >= LOWER_A ? head - LOWER_A : UPPER_Z - head)
  if (key.length < integerLength || key === SMALLEST) return false
  return key.length === integerLength || !key.endsWith("0")
}

/** Returns an order key after `last`, or the first key if the list is empty. */
export const orderKeyAfter = (last: string | undefined): string => generateKeyBetween(last ?? null, null)

/**
 * Generates order keys for the ascending indexes in `unassigned`. `orderAt` returns the existing key at any other
 * index. The result also contains new keys for rebalanced neighbours.
 */
export const assignOrderKeys = (
  length: number,
  unassigned: ReadonlyArray<number>,
  orderAt: (index: number) => string | undefined
): ReadonlyMap<number, string | undefined> => {
  const assigned = new Map<number, string | undefined>()
  for (const index of unassigned) assigned.set(index, undefined)
  const orders: OrderKeys = {
    length,
    get: (index) => index < 0 || index >= length || assigned.has(index) ? assigned.get(index) : orderAt(index)
  }
  for (const index of unassigned) {
    if (assigned.get(index) !== undefined) continue
    const runEnd = unassignedRunEnd(orders, index)
    const between = generateKeys(orders, index, runEnd)
    const { keys, low } = between.keys.every(isOrderKey) ? between : rebalance(orders, index, runEnd)
    keys.forEach((key, i) => assigned.set(low + i, key))
  }
  return assigned
}

/** The current order keys of a list, including newly assigned keys. */
interface OrderKeys {
  readonly length: number
  readonly get: (index: number) => string | undefined
}

interface KeyRun {
  readonly keys: ReadonlyArray<string>
  readonly low: number
}

/** Returns the first index at or after `index` that has a key, or the length of the list. */
const unassignedRunEnd = (orders: OrderKeys, index: number): number => {
  let end = index
  while (end < orders.length && orders.get(end) === undefined) end++
  return end
}

const generateKeys = (orders: OrderKeys, low: number, high: number): KeyRun => ({
  keys: generateNKeysBetween(orders.get(low - 1) ?? null, orders.get(high) ?? null, high - low),
  low
})

/** Generates keys for a run of unassigned indexes, and for as many neighbours as are needed to make the keys short. */
const rebalance = (orders: OrderKeys, index: number, runEnd: number): KeyRun => {
  for (let radius = INITIAL_REBALANCE_RADIUS;; radius *= 2) {
    const low = Math.max(0, index - radius)
    const high = unassignedRunEnd(orders, Math.min(orders.length, runEnd + radius))
    const candidate = generateKeys(orders, low, high)
    if (candidate.keys.every(isShort) || (low === 0 && high === orders.length)) return candidate
  }
}

const isShort = (key: string): boolean => key.length <= MAX_REBALANCED_KEY_BYTES

/**
 * Returns a longest increasing subsequence of distinct keys. These keys can stay unchanged in a reorder.
 */
export const longestIncreasing = <K extends string | number>(keys: ReadonlyArray<K>): ReadonlySet<K> => {
  // `ends[k]` is the index of the smallest key that ends an increasing subsequence of length k + 1.
  const ends: Array<number> = []
  const predecessors = new Int32Array(keys.length)
  for (let i = 0; i < keys.length; i++) {
    const low = countBefore(ends, (end) => keys[end]! < keys[i]!)
    predecessors[i] = low === 0 ? -1 : ends[low - 1]!
    ends[low] = i
  }
  const subsequence = new Set<K>()
  for (let i = ends.at(-1) ?? -1; i >= 0; i = predecessors[i]!) subsequence.add(keys[i]!)
  return subsequence
}
