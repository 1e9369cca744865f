/** Tests the filters of bulk operations. An invalid filter must never be treated as matching all jobs. */
import { assert } from "@effect/vitest"
import { Effect, Option } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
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

jobsSuite("filters", ({ live }) => {
  const filters = [
    { state: undefined },
    { state: null },
    { state: "" },
    { where: undefined },
    { where: () => Option.none() },
    { where: () => "false" },
    { id: "other" },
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
