/** The model with which stores and write buffers are compared: a map of latin1 strings, and random operations on it. */
import type { Backend } from "effect-dgen"
import type { SeededRandom } from "../../src/internal/backend/memory/simulation/random.ts"
import { between, bytes, clear, put, text } from "./driver.ts"

export type Rows = ReadonlyMap<string, string>

export type RangeRead = readonly [begin: string, end: string, limit?: number, reverse?: boolean]

export const add = (key: string, amount = 1): Backend.Mutation => ({
  op: "add",
  key: bytes(key),
  operand: Uint8Array.of(amount)
})

export const clearRange = (begin: string, end: string): Backend.Mutation => ({
  op: "clearRange",
  ...between(begin, end)
})

/** Writes a key that consists of `prefix` and the commit's versionstamp. */
export const append = (prefix: string, value = ""): Backend.Mutation => ({
  op: "versionstampedKey",
  key: bytes(prefix + "\xff".repeat(10)),
  position: prefix.length,
  value: bytes(value)
})

export const select = (rows: Rows, ...[begin, end, limit, reverse]: RangeRead) => {
  const keys = [...rows.keys()].filter((key) => begin <= key && key < end).sort()
  return (reverse ? keys.reverse() : keys).slice(0, limit).map((key) => [key, rows.get(key)!] as const)
}

/** Returns the rows after a commit. Additions have one byte, and a versionstamp ends its key. */
export const applyAll = (before: Rows, mutations: ReadonlyArray<Backend.Mutation>, stamp = ""): Rows => {
  const rows = new Map(before)
  for (const mutation of mutations) {
    if (mutation.op === "clearRange") {
      for (const [key] of select(rows, text(mutation.begin)!, text(mutation.end)!)) rows.delete(key)
      continue
    }
    const key = text(mutation.key)!
    if (mutation.op === "clear") rows.delete(key)
    else if (mutation.op === "add") {
      rows.set(key, String.fromCharCode(((rows.get(key)?.charCodeAt(0) ?? 0) + mutation.operand[0]!) % 256))
    } else rows.set(mutation.op === "set" ? key : key.slice(0, mutation.position) + stamp, text(mutation.value)!)
  }
  return rows
}

/** Draws operations on the keys of one letter in `letters`. The last letter only ends ranges. */
export const randomOperations = (random: SeededRandom, letters: string) => {
  const key = () => letters[random.between(0, letters.length - 2)]!
  const bounds = (): [begin: string, end: string] => {
    const begin = key()
    return [begin, letters[random.between(letters.indexOf(begin) + 1, letters.length - 1)]!]
  }
  const set = () => put(key(), String.fromCharCode(random.between(33, 126)))
  const mutations = [set, set, () => add(key()), () => add(key(), 2), () => clear(key()), () => clearRange(...bounds())]
  return {
    key,
    bounds,
    mutation: () => mutations[random.between(0, mutations.length - 1)]!(),
    read: (): RangeRead => [...bounds(), random.chance(0.5) ? Infinity : random.between(1, 2), random.chance(0.5)],
    /** Returns from `low` to `high` results of `draw`. */
    some: <A>(low: number, high: number, draw: () => A) => Array.from({ length: random.between(low, high) }, draw)
  }
}
