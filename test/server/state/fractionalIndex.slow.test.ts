/** Tests the order keys of components, without a store. */
import { assert, describe, it } from "@effect/vitest"
import { Arbitrary, Effect, Schema } from "effect"
import { generateKeyBetween } from "fractional-indexing"
import {
  assignOrderKeys,
  isOrderKey,
  longestIncreasing,
  MAX_ORDER_KEY_BYTES
} from "../../../src/internal/server/state/fractionalIndex.ts"

/** Assigns order keys to the positions that have none. */
const fill = (keys: Array<string | undefined>, open = [...keys.keys()].filter((at) => keys[at] === undefined)): void =>
  assignOrderKeys(keys.length, open, (at) => keys[at]).forEach((key, at) => keys[at] = key)

const isAscending = (keys: ReadonlyArray<string | undefined>): boolean =>
  keys.every((key, i) => key !== undefined && isOrderKey(key) && (i === 0 || keys[i - 1]! < key))

/**
 * Inserts `count` items at the positions that `where` returns. Returns the length of the longest key and the number of
 * keys written.
 */
const insert = (count: number, where: (length: number, i: number) => number) => {
  let keys: Array<string | undefined> = ["a0", "a1"]
  let written = 0
  for (let i = 0; i < count; i++) {
    const at = where(keys.length, i)
    const before = keys.toSpliced(at, 0, undefined)
    keys = [...before]
    fill(keys, [at])
    for (let j = 0; j < keys.length; j++) {
      if (keys[j] !== before[j]) {
        written++
      }
    }
  }
  assert.isTrue(isAscending(keys))
  return { longest: Math.max(...keys.map((key) => key!.length)), written }
}

describe("order keys", () => {
  it("appending or prepending writes one short order key per item", () => {
    for (const where of [(length: number) => length, () => 0]) {
      const { longest, written } = insert(10_000, where)
      assert.isAtMost(longest, 5)
      assert.strictEqual(written, 10_000)
    }
  })
  const gaps: Record<string, (length: number, i: number) => number> = {
    "after the first item": () => 1,
    "before the last item": (length) => length - 1,
    "in the middle": (length) => length >> 1,
    "on alternating sides of the middle": (length, i) => (length >> 1) + (i % 2)
  }
  for (const [title, where] of Object.entries(gaps)) {
    it(`5,000 insertions ${title} keep order keys short and rewrite few of them`, () => {
      const { longest, written } = insert(5_000, where)
      assert.isAtMost(longest, MAX_ORDER_KEY_BYTES)
      assert.isAtMost(written, 4 * 5_000)
    })
  }
  const byte = Arbitrary.schema(Schema.Int.check(Schema.isBetween({ minimum: 0, maximum: 255 })))
  it.effect.prop(
    "order keys assigned to arbitrary positions are ascending",
    { moves: Arbitrary.array(byte, { minLength: 1, maxLength: 200 }) },
    ({
      moves
    }) =>
      Effect.sync(() => {
        let keys: Array<string | undefined> = []
        for (const move of moves) {
          const remaining = keys.filter((_, i) => (i * 31 + move) % 7 !== 0)
          const at = move % (remaining.length + 1)
          const added = Array.from({ length: 1 + (move % 4) }, () => undefined)
          keys = [...remaining.slice(0, at), ...added, ...remaining.slice(at)].map((key, i) =>
            (i * 13 + move) % 11 === 0 ? undefined : key
          )
          fill(keys)
          assert.isTrue(isAscending(keys))
        }
      })
  )
  it("isOrderKey accepts only keys before and after which new keys can be generated", () => {
    for (const key of ["a0", "Zz", "a0V", "zzzzzzzzzzzzzzzzzzzzzzzzzzz", `A${"0".repeat(25)}1`]) {
      assert.isTrue(isOrderKey(key), key)
      assert.isTrue(generateKeyBetween(null, key) < key)
      assert.isTrue(generateKeyBetween(key, null) > key)
    }
    for (
      const key of ["", "0", "a", "b0", "a00", "a0V0", "a-", "aé", `A${"0".repeat(26)}`, `a0${"1".repeat(99)}`, "a0\n"]
    ) {
      assert.isFalse(isOrderKey(key), key)
    }
  })
  it("longestIncreasing finds a longest increasing subsequence", () => {
    assert.deepStrictEqual([...longestIncreasing([])], [])
    assert.lengthOf([...longestIncreasing([3, 2, 1])], 1)
    assert.deepStrictEqual([...longestIncreasing([5, 1, 2, 9, 3, 4])].sort(), [1, 2, 3, 4])
  })
})
