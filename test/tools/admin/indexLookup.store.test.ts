/** Tests `Admin.indexes.find`, with which an operator lists the servers whose keys begin with some elements. */
import { assert, describe } from "@effect/vitest"
import { Array, Effect, Equal, Schema } from "effect"
import { Admin, DgenServer, Tenant, type Tuple } from "effect-dgen"
import { Current, LowerCase, Unindexed } from "../../server/features/indexes/users.ts"
import { inTenant, interceptedTenant, makeTests, until } from "../../server/support.ts"
import { storeSuite } from "../../support/storeSuite.ts"

const { transact } = Tenant

const KEYS: ReadonlyArray<Tuple.Tuple> = [
  [],
  [null],
  ["due"],
  ["due\0"],
  ["dues"],
  ["due", null],
  ["due", 7],
  ["due", "7"],
  [["due"]],
  [true],
  [Uint8Array.of(7)],
  ["paid", 1]
]

/** Its state is the position of its key in `KEYS`. */
class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Int,
  messages: { Set: DgenServer.call({ payload: Schema.Int, transactional: true }) },
  indexes: { status: DgenServer.index((position: number) => [KEYS[position]!]) }
}) {}

const account = Account.behaviour({
  init: Effect.succeed(-1),
  handlers: { Set: (position) => DgenServer.reply(undefined, position) }
})

const setKey = (id: number, position: number) => transact(account.callTx("Set", position, { tuid: [id] }))

const seed = Effect.forEach(KEYS, (_, position) => setKey(position, position))

/** Its state is the list of its keys. */
class Trip extends DgenServer.Service<Trip>()("Trip", {
  hosted: true,
  state: Schema.Array(Schema.Array(Schema.String)),
  messages: { Set: DgenServer.call({ payload: Schema.Array(Schema.Array(Schema.String)), transactional: true }) },
  indexes: { rider: DgenServer.index((keys: ReadonlyArray<ReadonlyArray<string>>) => keys) }
}) {}

const trip = Trip.behaviour({
  init: Effect.succeed([]),
  handlers: { Set: (keys) => DgenServer.reply(undefined, keys) }
})

const setTrip = (id: number, keys: ReadonlyArray<ReadonlyArray<string>>) =>
  transact(trip.callTx("Set", keys, { tuid: [id] }))

const find = (...parameters: Parameters<typeof Admin.indexes.find>) => transact(Admin.indexes.find(...parameters))

const idsOf = ({ items }: Effect.Success<ReturnType<typeof find>>) => items.map(({ tuid }) => tuid.elements[0])

storeSuite((name, backend) => {
  const test = makeTests(backend, "index lookup")

  describe(`${name}: the lookup of an index key`, () => {
    test(
      "a lookup matches whole leading elements, whatever its cursor",
      Effect.gen(function*() {
        yield* seed
        for (const [position, key] of KEYS.entries()) {
          const expected = Equal.equals(key, ["due"]) ? [2, 5, 6, 7] : [position]
          for (const cursor of [undefined, "", "00"]) {
            assert.deepStrictEqual(idsOf(yield* find("Account", "status", 1, key, { cursor })), expected)
          }
          assert.isEmpty((yield* find("Account", "status", 1, key, { cursor: "ff00" })).items)
        }
        assert.deepStrictEqual(idsOf(yield* find("Account", "status", 1, ["paid"])), [11])
        for (const key of [["paid", 1, null], ["du"], [""]]) {
          assert.deepStrictEqual(yield* find("Account", "status", 1, key), { items: [], cursor: undefined })
        }
      })
    )

    test(
      "the pages of a lookup are the same, whatever the elements that it has not given",
      Effect.gen(function*() {
        const pagesWith = Effect.fnUntraced(function*(secrets: ReadonlyArray<ReadonlyArray<ReadonlyArray<string>>>) {
          for (const [id, rests] of secrets.entries()) yield* setTrip(id, rests.map((rest) => ["ada", ...rest]))
          const pages = [yield* find("Trip", "rider", 1, ["ada"], { limit: 2 })]
          while (pages.at(-1)!.cursor !== undefined) {
            pages.push(yield* find("Trip", "rider", 1, ["ada"], { limit: 2, cursor: pages.at(-1)!.cursor }))
          }
          return pages
        })
        yield* Effect.all([setTrip(10, [["adam", "a"]]), setTrip(11, [["ad"]])])
        const pages = yield* pagesWith([[["a"]], [["b"]], [["c"]], [["d"]], [["e"]]])
        assert.deepStrictEqual(pages.map(idsOf), [[0, 1], [2, 3], [4]])
        assert.deepStrictEqual(yield* pagesWith([[["z"], ["y"], []], [["x", "x"]], [[]], [["a"], ["b"]], [[]]]), pages)
        assert.deepStrictEqual(yield* pagesWith([[[]], [[]], [[]], [[]], [[]]]), pages)
      })
    )

    test.slow(
      "a lookup that begins more than 10,000 longer keys is refused, and asks for more elements",
      Effect.gen(function*() {
        for (let id = 0; id < 10; id++) yield* setTrip(id, Array.makeBy(1_000, (n) => ["ada", `${id}`, `${n}`]))
        assert.deepStrictEqual(idsOf(yield* find("Trip", "rider", 1, ["ada"])), Array.range(0, 9))
        yield* setTrip(10, [["ada", "10"]])
        const { message } = yield* Effect.flip(find("Trip", "rider", 1, ["ada"]))
        assert.match(message, /more than 10000 longer keys\. Give more of its elements/)
        assert.notInclude(message, "ada")
        assert.deepStrictEqual(idsOf(yield* find("Trip", "rider", 1, ["ada", "10"])), [10])
      })
    )

    test(
      "a page of a lookup reads no more rows in a larger index",
      Effect.gen(function*() {
        let count = 0
        const tenant = yield* interceptedTenant({ rows: (rows) => void (count += rows.length) })
        const countRowsWith = Effect.fnUntraced(function*(servers: number) {
          // A third of the servers have the key, and the others have the keys before and after it.
          for (let id = 0; id < servers; id++) yield* setKey(id, 1 + id % 3)
          count = 0
          const page = yield* inTenant(tenant)(find("Account", "status", 1, ["due"], { limit: 2 }))
          assert.deepStrictEqual(idsOf(page), [1, 4])
          return count
        })
        const few = yield* countRowsWith(12)
        assert.isAtLeast(few, 2)
        assert.isAtMost(yield* countRowsWith(120), few)
      })
    )

    test(
      "a lookup reveals no key in its rows, cursors or errors",
      Effect.gen(function*() {
        yield* Effect.all([setKey(2, 2), setKey(20, 2), setKey(21, 2), setKey(22, 2)])
        const first = yield* find("Account", "status", 1, ["due"], { limit: 2 })
        const second = yield* find("Account", "status", 1, ["due"], { limit: 2, cursor: first.cursor })
        assert.deepStrictEqual([idsOf(first), idsOf(second), second.cursor], [[2, 20], [21, 22], undefined])
        assert.notInclude(JSON.stringify(first) + Buffer.from(first.cursor!, "hex").toString(), "due")
        const mistakes = [
          [find("Acount", "status", 1, ["due"]), /no definition "Acount".*"Account"/],
          [find("Account", "statu", 1, ["due"]), /no index \["statu",1].*\["status",1]/],
          [find("Account", "status", 2, ["due"]), /no index \["status",2].*\["status",1]/],
          [find("Account", "status", 1, "due" as never), /key.* must be an array/],
          [find("Account", "status", 1, ["due", {}] as never), /key.* must be an array/],
          [find("Account", "status", 1, ["due".repeat(5_000)]), /key.* the limit is/]
        ] as const
        for (const [lookup, expected] of mistakes) {
          const error = yield* Effect.flip(lookup)
          assert.match(error.message, expected)
          assert.notInclude(error.message + JSON.stringify(error), "due")
        }
      })
    )

    test(
      "a lookup fails while the index does not cover a server, and returns the duplicates of a unique key",
      Effect.gen(function*() {
        const lookUp = (version: number) =>
          Effect.catchTag(
            Effect.map(find("User", "email", version, ["a@"]), (page) => idsOf(page).join()),
            "IndexNotReady",
            ({ reason }) => Effect.succeed(reason)
          )
        yield* Effect.all([Current.write("ada", "a@"), Current.write("bob", "A@")])
        assert.strictEqual(yield* lookUp(1), "ada")
        yield* LowerCase.write("eve", "e@")
        assert.deepStrictEqual([yield* lookUp(1), yield* lookUp(2)], ["unindexed", "backfill"])
        yield* LowerCase.startHost
        yield* until(lookUp(2), (found) => found === "ada,bob")
        yield* Unindexed.write("ada", "throw")
        yield* until(lookUp(2), (found) => found === "problems")
      })
    )
  })
})
