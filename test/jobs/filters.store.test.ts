/** Tests the filters of bulk operations. An invalid filter must never be treated as matching all jobs. */
import { assert } from "@effect/vitest"
import { Effect, Option, Stream } from "effect"
import { Admin, Jobs, Tenant, type Tuple } from "effect-dgen"
import type { ListOptions } from "../../src/internal/jobs/operations/list.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, Data, data, removeOldestDead } from "./support.ts"

const { transact } = Tenant

const Once = Jobs.make("once", { data: Data, maxAttempts: 1 })

class InheritedFilter {
  where() {
    return false
  }
}

/** Adds one dead and one pending job, and asserts that each operation is rejected and changes nothing. */
const rejectsAll = Effect.fnUntraced(
  function*(operations: ReadonlyArray<Effect.Effect<number, { readonly _tag: string }, Tenant.Tenant>>) {
    yield* transact(Once.add("dead", data(0)))
    yield* transact(Once.fail((yield* acceptNow(Once))!, "failed"))
    yield* transact(Once.add("pending", data(0)))
    for (const operation of operations) assert.strictEqual((yield* Effect.flip(operation))._tag, "InvalidOption")
    assert.deepInclude(yield* transact(Once.counts), { pending: 1, running: 0, finished: 0, dead: 1 })
  }
)

const addDead = Effect.fnUntraced(function*(id: Tuple.Element) {
  yield* transact(Once.add(id, data(0), { concurrencyKey: "key" }))
  yield* transact(Once.fail((yield* acceptNow(Once))!, "failed"))
})

const listIds = (options?: ListOptions) =>
  Effect.map(transact(Once.list(options)), ({ items }) => items.map(({ id }) => id))

jobsSuite("filters", ({ live }) => {
  for (
    const [prefix, others] of [
      [["acme"], ["acme", ["acme2", 1], ["acm", 1], ["acme\0", 1], [["acme"], 1], ["x", "acme"]]],
      [[7], [7, ["7", 1], [70, 1], [7.5, 1]]],
      [[["eu"], null], [[["eu"]], [["eu", null], null], [["eu"], 1]]]
    ] as const
  ) {
    live(
      `the prefix ${JSON.stringify(prefix)} lists, requeues and removes no job with a similar id`,
      Effect.gen(function*() {
        const own = [prefix, [...prefix, null], [...prefix, "hook", 1]]
        yield* Effect.forEach([...others, ...own], addDead)
        assert.deepStrictEqual(yield* listIds({ prefix, state: "dead" }), own)
        assert.strictEqual(yield* Once.requeueAll({ prefix }), 3)
        assert.strictEqual(yield* Once.removeAll({ prefix, state: "dead" }), 0)
        assert.sameDeepMembers(yield* listIds({ state: "pending" }), own)
        assert.strictEqual(yield* Admin.jobs.removeAll("once", { prefix }), 3)
        assert.sameDeepMembers(yield* listIds(), [...others])
      })
    )
  }

  live(
    "a bulk operation with a prefix neither requeues a parent nor removes a dependent outside the prefix",
    Effect.gen(function*() {
      yield* transact(Effect.all([
        Once.add(["a", 1], data(0)),
        Once.add(["b", 1], data(0), { dependsOn: { job: Once, id: ["a", 1] } })
      ]))
      yield* transact(Once.fail((yield* acceptNow(Once))!, "failed"))
      assert.strictEqual(yield* Once.requeueAll({ prefix: ["b"] }), 0)
      assert.strictEqual(yield* Once.requeueAll(), 2)
      assert.strictEqual(yield* Once.removeAll({ prefix: ["a"] }), 1)
      assert.deepStrictEqual(yield* listIds(), [["b", 1]])
    })
  )

  live(
    "pages of one job give the whole list in both directions, for every state and with or without a prefix",
    Effect.gen(function*() {
      yield* Effect.forEach([["a", 5], ["b", 1], ["a", 1]], addDead)
      for (const n of [2, 4, 6, 8]) yield* transact(Once.add(["a", n], data(0)))
      yield* transact(Once.add(["a", 3], data(0), { delay: "1 hour" }))
      yield* Effect.replicateEffect(acceptNow(Once), 2)
      for (const state of [undefined, "pending", "running", "dead"] as const) {
        for (const filter of [{ state }, { state, prefix: ["a"] }]) {
          const ids = yield* listIds(filter)
          assert.isAbove(ids.length, 1)
          for (const reverse of [false, true]) {
            const rows = yield* Stream.runCollect(Admin.jobs.listAll("once", { ...filter, reverse, limit: 1 }))
            assert.deepStrictEqual(rows.map(({ id }) => id.json), reverse ? ids.toReversed() : ids)
          }
        }
      }
      const { cursor, items } = yield* transact(Once.list({ prefix: ["a"], limit: 1 }))
      assert.strictEqual(items[0]!.concurrencyKey, "key")
      assert.deepStrictEqual(yield* listIds({ prefix: ["b"], cursor }), [["b", 1]])
      assert.deepStrictEqual(yield* listIds({ prefix: ["A"], cursor }), [])
    })
  )

  const filters = [
    { state: undefined },
    { state: null },
    { state: "" },
    { where: undefined },
    { where: () => Option.none() },
    { where: () => "false" },
    { id: "other" },
    ...[undefined, null, "", "dead", [], [undefined], [{}], ["x".repeat(5_000)]].map((prefix) => ({ prefix })),
    { prefixes: ["other"] },
    new InheritedFilter(),
    new Set(["other"]),
    [],
    null
  ] as unknown as ReadonlyArray<never>

  live(
    "removeAll and requeueAll reject an undefined, null or malformed filter and change nothing",
    rejectsAll(
      filters.flatMap((
        filter
      ) => [Once.removeAll(filter), Once.requeueAll(filter), Admin.jobs.removeAll("once", filter)])
    )
  )

  live(
    "removeOldestDead rejects an unsupported filter and deletes nothing",
    rejectsAll(
      [{ where: () => false }, { id: "other" }, { olderThan: "1 day" }, [], new Set(["other"])].map((filter) =>
        transact(removeOldestDead(Once, filter as never))
      )
    )
  )
})
