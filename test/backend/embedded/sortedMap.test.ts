/** Compares SortedMap with a sorted array under random sequences of operations. */
import { assert, it } from "@effect/vitest"
import { Effect, Random } from "effect"
import { SortedMap } from "../../../src/internal/backend/shared/sortedMap.ts"
import { seed } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"

const STEPS = byTier({ quick: 2_000, full: 20_000 })
const KEYS = 1_000

/** Key prefixes. One is longer than the others, so that the keys differ in length. */
const PREFIXES = ["a", "b", "bb", "c"]

const randomBelow = (limit: number) => Random.nextIntBetween(0, limit, { halfOpen: true })

for (const [order, stride] of Object.entries({ rising: 1, falling: KEYS - 1, scattered: 389 })) {
  it.effect(`a sorted map matches a sorted array when keys are inserted in ${order} order (seed ${stride})`, () =>
    Effect.gen(function*() {
      const map = new SortedMap<number>()
      let rows: Array<readonly [string, number]> = []
      for (let step = 0; step < STEPS; step++) {
        const prefix = PREFIXES[yield* randomBelow(PREFIXES.length)]!
        const toKey = (n: number) => prefix + String(n).padStart(4, "0")
        const n = ((step >> 3) + (yield* randomBelow(3))) * stride % KEYS
        const [key, end] = [toKey(n), toKey(n + (yield* randomBelow(KEYS / 2)))]
        const isBetween = ([other]: readonly [string, number]) => key <= other && other < end
        const choice = yield* randomBelow(1_000)
        if (choice < 600) {
          map.set(key, step)
          rows = [...rows.filter(([other]) => other < key), [key, step], ...rows.filter(([other]) => other > key)]
        } else if (choice < 800) {
          const deletedKey = choice < 700 ? key : rows[0]?.[0] ?? key
          map.delete(deletedKey)
          rows = rows.filter(([other]) => other !== deletedKey)
        } else if (choice === 800) {
          map.deleteRange(key, end)
          rows = rows.filter((row) => !isBetween(row))
        } else if (choice < 820) {
          assert.deepStrictEqual(map.range(key, end, 150), rows.filter(isBetween).slice(0, 150))
          assert.deepStrictEqual(map.range(key, end, 150, "reverse"), rows.filter(isBetween).reverse().slice(0, 150))
        } else {
          assert.strictEqual(map.get(key), rows.find(([other]) => other === key)?.[1])
          assert.deepStrictEqual(map.floor(end), rows.findLast(([other]) => other <= end))
        }
        assert.strictEqual(map.size, rows.length)
      }
      assert.deepStrictEqual(map.range("", "z"), rows)
    }).pipe(Random.withSeed(`${seed} ${stride}`)))
}

it("a sorted map returns the remaining keys while it is emptied key by key", () => {
  const map = new SortedMap<number>()
  const rows = Array.from({ length: KEYS }, (_, n) => [String(n).padStart(4, "0"), n] as const)
  for (const [key, n] of rows) map.set(key, n)
  while (rows.length > 0) {
    map.delete(rows.pop()![0])
    assert.deepStrictEqual(map.floor("z"), rows.at(-1))
    assert.deepStrictEqual(map.range("", "z", 1, "reverse"), rows.slice(-1))
  }
})
