/** Tests that `find` selects and orders the numbers of index keys by value. */
import { assert, describe } from "@effect/vitest"
import { Effect, Stream } from "effect"
import { Tenant, Transaction, Tuple } from "effect-dgen"
import { printElement } from "../../../../src/internal/base/encoding/tuple/syntax.ts"
import type { FindOptions } from "../../../../src/internal/server/definition/types/queries.ts"
import { IndexEntries } from "../../../../src/internal/server/features/indexes/storage.ts"
import { overtake } from "../../../support/commits.ts"
import { inTable } from "../../../support/matchers.ts"
import { makeRandom } from "../../../support/seed.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { byTier } from "../../../support/tier.ts"
import { inTenant, interceptedTenant, makeTests } from "../../support.ts"
import { Product, setKeys, setUnindexedKeys } from "./products.ts"

const { Double, Float } = Tuple

/** Elements in the expected order. Those in one row have the same value. */
const ROWS: ReadonlyArray<ReadonlyArray<Tuple.Element>> = [
  [null],
  [" "],
  ["!"],
  [[null, 0.5]],
  [[null, 1]],
  [[1.5, "a"]],
  [[2]],
  [Double.fromBits(0xfff8000000000001n)],
  [new Float(-Infinity), -Infinity],
  [-(10n ** 400n)],
  [-1e300],
  [-(2n ** 53n) - 1n],
  [-(2n ** 53n), -(2 ** 53)],
  [-1.5],
  [-1],
  [-Number.MIN_VALUE],
  [0, new Float(-0), new Double(-0), new Double(0)],
  [Number.MIN_VALUE],
  [0.1],
  [new Float(0.1)],
  [0.99],
  [2, new Float(2), new Double(2)],
  [new Float(4.5), 4.5],
  [10],
  [33],
  [Number.MAX_SAFE_INTEGER],
  [2n ** 53n, 2 ** 53],
  [2n ** 53n + 1n],
  [2 ** 53 + 2],
  [1e300],
  [10n ** 400n],
  [new Float(Infinity), Infinity],
  [new Float(NaN), NaN],
  [false]
]

const ELEMENTS = ROWS.flat()

/** A key, as the places of its elements in `ELEMENTS`. */
type Places = ReadonlyArray<number>

const toKey = (places: Places): Tuple.Tuple => places.map((place) => ELEMENTS[place]!)

const comparePlaces = (a: Places, b: Places): number =>
  a.map((place, i) => place - (b[i] ?? -1)).find((difference) => difference !== 0) ?? a.length - b.length

const FIRST_OF_ROW = ROWS.flatMap((row, i) => row.map(() => ROWS.slice(0, i).flat().length))

/** The last element of a bound stands for all elements with its value. */
const toBound = (places: Places): Places => [...places.slice(0, -1), FIRST_OF_ROW[places.at(-1)!]!]

const findKeys = (options: FindOptions) =>
  Effect.map(Stream.runCollect(Product.findAll("keys", options)), (items) => items.map(({ key }) => key))

storeSuite((name, backend) => {
  const test = makeTests(backend, "index numbers")

  describe(`${name}: numbers in index keys`, () => {
    test(
      "a range of an index has the numbers between its bounds, whether they have a fraction or not",
      Effect.gen(function*() {
        yield* setKeys(1, [[100], [0.99], [4.5], [2], [10], [-1], [-1.5], [19.99]])
        assert.deepStrictEqual(yield* findKeys({ from: [1], to: [10] }), [[2], [4.5]])
        assert.deepStrictEqual(yield* findKeys({ from: [50] }), [[100]])
        assert.deepStrictEqual(yield* findKeys({ to: [2.5], limit: 1 }), [[-1.5], [-1], [0.99], [2]])
        assert.deepStrictEqual(yield* findKeys({ from: [4.5], reverse: true, limit: 2 }), [[100], [19.99], [10], [4.5]])
      })
    )

    test.slow(
      "findAll returns the same as a sorted list, in both directions, with small pages and with unindexed servers",
      Effect.gen(function*() {
        const random = makeRandom()
        const anyPlace = () => random.between(0, ELEMENTS.length - 1)
        // Longer keys share a few beginnings, so that their later elements decide the order.
        const shared = [1, ELEMENTS.indexOf(2), ELEMENTS.indexOf(4.5), ELEMENTS.indexOf(10)]
        const anyKey = (): Places => [
          ...Array.from({ length: random.between(0, 2) }, () => shared[random.between(0, shared.length - 1)]!),
          anyPlace()
        ]
        const servers = [
          ELEMENTS.map((_, place) => [place]),
          ...[1, 2, 3].map(() => Array.from({ length: 25 }, anyKey))
        ]
        for (const [id, keys] of servers.entries()) yield* (id < 3 ? setKeys : setUnindexedKeys)(id, keys.map(toKey))
        const sorted = servers
          .flatMap((keys, id) => [...new Map(keys.map((key) => [key.join(), { key, id }])).values()])
          .sort((a, b) => comparePlaces(a.key, b.key) || a.id - b.id)
        for (let round = 0; round < byTier({ quick: 30, full: 400 }); round++) {
          const [from, to] = [anyKey(), anyKey()].sort(comparePlaces).map((key) => random.chance(0.7) ? key : undefined)
          const prefix = random.chance(0.3) ? anyKey().slice(0, -1) : []
          const [limit, reverse] = [random.between(1, 8), random.chance(0.5)]
          const expected = sorted.filter(({ key }) =>
            prefix.every((place, i) => key[i] === place) &&
            (from === undefined || comparePlaces(key, toBound(from)) >= 0) &&
            (to === undefined || comparePlaces(key, toBound(to)) < 0)
          ).map(({ id, key }) => printElement([toKey(key), [id]]))
          const query = { prefix: toKey(prefix), from: from && toKey(from), to: to && toKey(to), limit, reverse }
          const found = yield* Stream.runCollect(Product.findAll("keys", query))
          assert.deepStrictEqual(
            found.map(({ key, tuid }) => printElement([key, tuid])),
            reverse ? expected.toReversed() : expected,
            printElement([query.prefix, query.from ?? null, query.to ?? null, limit, reverse])
          )
        }
      })
    )

    test(
      "a page of keys without numbers takes one read, and the reads for a key with many numbers are limited",
      Effect.gen(function*() {
        const zeros = Array.from({ length: 3_000 }, () => 0)
        yield* setKeys(1, [["a"], ["b"], ["c"], ["d"], [...zeros, 1], [...zeros, 2]])
        const isEntry = inTable(IndexEntries)
        let reads = 0
        const tenant = yield* interceptedTenant({ reads: (begin) => void (reads += Number(isEntry(begin))) })
        assert.lengthOf(yield* inTenant(tenant)(findKeys({ from: ["a"], to: ["z"], limit: 2 })), 4)
        assert.strictEqual(reads, 2)
        assert.lengthOf(yield* inTenant(tenant)(findKeys({ from: [...zeros, 2] })), 1)
        assert.isBelow(reads, 70)
      })
    )

    test(
      "a transaction conflicts with a fraction that enters its page, and not with one that follows the page",
      Effect.gen(function*() {
        yield* setKeys(0, [[1], [2], [3], [10]])
        const runsWith = Effect.fnUntraced(function*(id: number, price: number) {
          let runs = 0
          const body = Effect.flatMap(Product.find("keys", { from: [1], limit: 2 }), () => {
            runs++
            return Transaction.set(["seen"], new Uint8Array(1))
          })
          yield* overtake(Tenant.transact(body), setKeys(id, [[price]]), "seen")
          return runs
        })
        assert.deepStrictEqual([yield* runsWith(1, 3.5), yield* runsWith(2, 0.5), yield* runsWith(3, 1.5)], [1, 1, 2])
      })
    )
  })
})
