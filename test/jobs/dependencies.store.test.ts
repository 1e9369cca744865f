/** Tests jobs that depend on other jobs. */
import { assert } from "@effect/vitest"
import { Effect, Latch, Layer, Option, Schema } from "effect"
import { Admin, Jobs, Tenant, Transaction } from "effect-dgen"
import { Waiting } from "../../src/internal/jobs/definition/layout.ts"
import * as ParentTables from "../../src/internal/jobs/storage/parents.ts"
import { tablesOf } from "../../src/internal/store/table/catalog.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { failWithDefect } from "../support/defects.ts"
import { inBatches } from "../support/inBatches.ts"
import { inTable } from "../support/matchers.ts"
import { byTier } from "../support/tier.ts"
import { until } from "../support/until.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, allKeys, Data, data, type Harness, inOtherProcess, openLayer, pass, untyped } from "./support.ts"

const { transact } = Tenant

const definitions = (name: string) => ({
  Parts: Jobs.make(`${name} parents`, { data: Data, maxAttempts: 1 }),
  Sums: Jobs.make([`${name} children`, 1], { data: Schema.Struct({ of: Schema.String }) })
})

type Defined = ReturnType<typeof definitions>

const range = (count: number) => Array.from({ length: count }, (_, i) => i)
const parentRefs = (Parents: Defined["Parts"], ids: ReadonlyArray<number>) => ids.map((id) => ({ job: Parents, id }))

/** Claims and finishes the next job of a type, and returns its id. */
const finishNext = <A>(type: Jobs.JobType<A>, result?: A) =>
  Effect.flatMap(
    acceptNow(type),
    (job) => Effect.as(transact(type.finish(job!, result)), job!.id)
  )

const failNext = <A>(type: Jobs.JobType<A>, error: unknown) =>
  Effect.flatMap(acceptNow(type), (job) => transact(type.fail(job!, error)))

const storedError = <A>(type: Jobs.JobType<A>, id: number | string) =>
  Effect.map(transact(type.list()), ({ items }) => items.find((job) => job.id === id)!.error)

/** Asserts that no dependency keys remain in the store. */
const assertNoDependencyKeys = Effect.map(allKeys, (rows) => {
  for (const table of [...tablesOf([ParentTables]), Waiting]) {
    assert.isFalse(rows.some(({ key }) => inTable(table)(key)), table.name.join())
  }
})

jobsSuite("dependencies", (tests) => {
  resultTests(tests)
  parentFailureTests(tests)
  delayedResubmitTests(tests)
  limitTests(tests)
  dependentTests(tests)
  concurrentAddTests(tests)
})

const concurrentAddTests = ({ live }: Harness) =>
  live(
    "jobs that are added concurrently with different parents each wait only for their own parent",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("concurrent")
      for (const id of range(2)) yield* transact(Parents.add(id, data(0)))
      const added = [Latch.makeUnsafe(), Latch.makeUnsafe()]
      // Neither transaction commits before both have read.
      const add = (id: number) =>
        Effect.all([
          Children.add(id, { of: "x" }, { dependsOn: parentRefs(Parents, [id]) }),
          added[id]!.open,
          added[1 - id]!.await
        ])
      yield* Effect.forEach(range(2), (id) => transact(add(id)), { concurrency: 2 })
      for (const id of range(2)) {
        assert.strictEqual(yield* finishNext(Parents), id)
        assert.strictEqual(yield* finishNext(Children), id)
        assert.isUndefined(yield* acceptNow(Children))
      }
    })
  )

const resultTests = ({ live, timed }: Harness) => {
  live(
    "a job waits until all its parents have ended, and gets their results in dependsOn order",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("fan-in")
      // Parent 2 has already finished. The other parents are added together with the child.
      yield* transact(Parents.add(2, data(0)))
      yield* finishNext(Parents, data(20))
      yield* transact(Effect.gen(function*() {
        yield* Parents.add(0, data(0))
        yield* Parents.add(1, data(0))
        yield* Children.add("s", { of: "x" }, { dependsOn: parentRefs(Parents, [0, 1, 2, 1]) })
      }))
      assert.strictEqual(yield* transact(Children.getState("s")), "pending")
      const [waiting] = (yield* transact(Children.list({ state: "pending" }))).items
      assert.strictEqual(waiting!.remainingParents, 2)
      assert.deepStrictEqual(
        (yield* transact(Children.parents("s"))).map(({ id, state }) => [id, state]),
        [[0, "waiting"], [1, "waiting"], [2, "finished"]]
      )
      yield* finishNext(Parents, data(7))
      assert.isUndefined(yield* acceptNow(Children))
      yield* finishNext(Parents, data(8))
      const sum = yield* acceptNow(Children)
      assert.strictEqual(sum!.id, "s")
      const parentResults = yield* transact(Children.results("s", Parents))
      assert.deepStrictEqual(parentResults.map(({ data, state }) => [state, data?.done]), [
        ["finished", 7],
        ["finished", 8],
        ["finished", 20]
      ])
      assert.deepStrictEqual(yield* transact(Children.results("s", Children)), [])
    })
  )

  live(
    "a worker in another process runs a dependent job and gets the results of parents that were already removed",
    Effect.gen(function*() {
      const Parents = Jobs.make("expired parents", { data: Data, retention: 0 })
      const { Sums: Children } = definitions("gone")
      yield* transact(Effect.forEach(range(3), (id) => Parents.add(id, data(0))))
      yield* transact(Children.add("s", { of: "" }, { dependsOn: parentRefs(Parents, range(3)) }))
      const sums = Children.layerWorker((_, { parents, results: resultTests }) =>
        Effect.gen(function*() {
          const parentResults = yield* resultTests(Parents)
          const states = (yield* parents).map(({ state }) => state)
          return Jobs.finalData({ of: [...states, ...parentResults.map(({ data }) => data?.done)].join(" ") })
        })
      )
      const { path } = yield* CurrentTenant
      yield* openLayer(Layer.provide(sums, Layer.fresh(Tenant.layer(path))))
      yield* openLayer(Parents.layerWorker((job) => Effect.succeed(Jobs.finalData(data(Number(job.id) + 1)))))
      const subscription = yield* Children.subscribe("s")
      const end = Option.getOrThrow(yield* Jobs.wait(subscription, { state: "finished" }))
      assert.deepStrictEqual(end.data, { of: "finished finished finished 1 2 3" })
      assert.deepStrictEqual((yield* transact(Parents.list())).items, [])
      yield* transact(Children.remove("s"))
      yield* assertNoDependencyKeys
    })
  )

  live(
    "a chain of jobs of one type that is added in one transaction runs in order",
    Effect.gen(function*() {
      const { Parts: Parents } = definitions("chain")
      yield* transact(
        Effect.forEach(
          range(5),
          (id) => Parents.add(id, data(0), id === 0 ? {} : { dependsOn: { job: Parents, id: id - 1 }, priority: id })
        )
      )
      for (const id of range(5)) assert.strictEqual(yield* finishNext(Parents), id)
      assert.isUndefined(yield* acceptNow(Parents))
    })
  )

  live(
    "a large result is read from the parent, and reading it fails once the parent is resubmitted or removed",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("long")
      const long = { url: "é".repeat(100_000), done: 1 }
      yield* transact(Parents.add(0, data(0)))
      yield* transact(Children.add("s", { of: "" }, { dependsOn: { job: Parents, id: 0 } }))
      yield* finishNext(Parents, long)
      assert.deepStrictEqual((yield* transact(Children.results("s", Parents)))[0]!.data, long)
      for (const lose of [Parents.add(0, { ...long, done: 0 }, { ifExists: "resubmit" }), Parents.remove(0)]) {
        yield* transact(lose as Effect.Effect<unknown, unknown, Transaction.Transaction>)
        const error = yield* Effect.flip(transact(Children.results("s", Parents)))
        assert.instanceOf(error, Jobs.ResultLost)
        assert.include(error.message, "long parents")
      }
    })
  )

  timed(
    "a scheduled job with dependencies runs when it is due and its parents have ended",
    1_000_000,
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("times")
      yield* transact(Parents.add(0, data(0)))
      yield* transact(Children.add("late", { of: "" }, { dependsOn: parentRefs(Parents, [0]), delay: "1 hour" }))
      yield* transact(Children.add("early", { of: "" }, { dependsOn: parentRefs(Parents, [0]), scheduledAt: 1 }))
      yield* pass("10 minutes")
      assert.isUndefined(yield* acceptNow(Children))
      yield* finishNext(Parents)
      assert.strictEqual(yield* finishNext(Children), "early")
      assert.isUndefined(yield* acceptNow(Children))
      yield* pass("50 minutes")
      assert.strictEqual((yield* acceptNow(Children))!.id, "late")
    })
  )
}

const parentFailureTests = ({ live }: Harness) => {
  live(
    "a dead parent immediately makes its descendants dead with the reason, unless onParentFailure is run",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("deaths")
      yield* transact(Effect.forEach(range(2), (id) => Parents.add(id, data(0))))
      yield* transact(Effect.gen(function*() {
        yield* Children.add("child", { of: "c" }, { dependsOn: parentRefs(Parents, [0, 1]) })
        yield* Children.add("grandchild", { of: "g" }, { dependsOn: { job: Children, id: "child" } })
        yield* Children.add("tolerant", { of: "s" }, { dependsOn: parentRefs(Parents, [0, 1]), onParentFailure: "run" })
      }))
      yield* failNext(Parents, new Error("parent failed"))
      assert.deepInclude(yield* transact(Children.counts), { pending: 1, running: 0, finished: 0, dead: 2 })
      assert.include(yield* storedError(Children, "child"), "parent failed")
      assert.include(yield* storedError(Children, "grandchild"), "\"child\"")
      assert.isUndefined(yield* acceptNow(Children))
      yield* finishNext(Parents, data(9))
      assert.strictEqual((yield* acceptNow(Children))!.id, "tolerant")
      const [first, second] = yield* transact(Children.results("tolerant", Parents))
      assert.strictEqual(first!.state, "dead")
      assert.include(first!.error, "parent failed")
      assert.strictEqual(second!.data?.done, 9)
      const deadData = yield* transact(Effect.forEach(["child", "grandchild"], (id) => Children.getData(id)))
      assert.deepStrictEqual(deadData, [{ of: "c" }, { of: "g" }])
    })
  )

  live(
    "onParentFailure also applies when the parent is already dead",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("already dead")
      yield* transact(Parents.add(0, data(0)))
      yield* failNext(Parents, "broken")
      yield* transact(Children.add("dies", { of: "" }, { dependsOn: parentRefs(Parents, [0]) }))
      yield* transact(Children.add("runs", { of: "" }, { dependsOn: parentRefs(Parents, [0]), onParentFailure: "run" }))
      assert.strictEqual(yield* transact(Children.getState("dies")), "dead")
      assert.include(yield* storedError(Children, "dies"), "broken")
      assert.strictEqual((yield* acceptNow(Children))!.id, "runs")
    })
  )

  live(
    "removing a parent counts as a failure before the parent has ended, but not afterwards",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("removed")
      yield* transact(Effect.forEach(range(2), (id) => Parents.add(id, data(0))))
      yield* transact(Children.add("a", { of: "" }, { dependsOn: parentRefs(Parents, [0]) }))
      yield* transact(Children.add("b", { of: "" }, { dependsOn: parentRefs(Parents, [0, 1]), onParentFailure: "run" }))
      yield* transact(Parents.remove(0))
      assert.strictEqual(yield* transact(Children.getState("a")), "dead")
      assert.include(yield* storedError(Children, "a"), "removed")
      yield* finishNext(Parents, data(3))
      yield* transact(Parents.remove(1))
      assert.strictEqual((yield* acceptNow(Children))!.id, "b")
      assert.deepStrictEqual((yield* transact(Children.parents("b"))).map(({ state }) => state), [
        "removed",
        "finished"
      ])
      assert.strictEqual((yield* transact(Children.results("b", Parents)))[1]!.data?.done, 3)
    })
  )

  live(
    "a parent that is retried, released or resubmitted has not ended",
    Effect.gen(function*() {
      const Parents = Jobs.make("again", { data: Data })
      const { Sums: Children } = definitions("again")
      yield* transact(Parents.add(0, data(0)))
      yield* transact(Children.add("s", { of: "" }, { dependsOn: { job: Parents, id: 0 } }))
      const first = yield* acceptNow(Parents)
      yield* transact(Parents.release(first!))
      const second = yield* acceptNow(Parents)
      yield* transact(Parents.resubmit(0, { data: data(5) }))
      yield* transact(Parents.finish(second!, data(1)))
      assert.isUndefined(yield* acceptNow(Children))
      const third = yield* acceptNow(Parents)
      yield* transact(Parents.fail(third!, "later"))
      assert.isUndefined(yield* acceptNow(Children))
      yield* transact(Parents.remove(0))
      assert.strictEqual(yield* transact(Children.getState("s")), "dead")
    })
  )

  live(
    "a requeued child waits for a requeued parent, and stays dead while a parent is dead",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("requeued")
      yield* transact(Effect.forEach(range(2), (id) => Parents.add(id, data(0))))
      yield* transact(Children.add("s", { of: "" }, { dependsOn: parentRefs(Parents, [0, 1]) }))
      yield* failNext(Parents, "no")
      yield* failNext(Parents, "second failure")
      yield* transact(Parents.requeue(0))
      assert.strictEqual(yield* Children.requeueAll(), 0)
      assert.strictEqual(yield* Admin.jobs.requeueAll(Children.type), 0)
      assert.isFalse(yield* transact(Children.requeue("s")))
      assert.include((yield* Effect.flip(transact(Admin.jobs.requeue(Children.type, "s")))).message, "parent is dead")
      assert.strictEqual(yield* transact(Children.resubmit("s")), "dead")
      assert.include(yield* storedError(Children, "s"), "second failure")
      yield* transact(Parents.remove(1))
      assert.strictEqual(yield* Children.requeueAll(), 1)
      assert.isUndefined(yield* acceptNow(Children))
      yield* finishNext(Parents, data(4))
      assert.strictEqual((yield* acceptNow(Children))!.id, "s")
      const parentResults = yield* transact(Children.results("s", Parents))
      assert.deepStrictEqual(parentResults.map(({ data, state }) => [state, data?.done]), [
        ["finished", 4],
        ["dead", undefined]
      ])
    })
  )
}

const delayedResubmitTests = ({ live }: Harness) => {
  const scheduledAt = Date.UTC(2200, 0)
  const setUp = Effect.fnUntraced(function*(name: string) {
    const { Parts: Parents, Sums: Children } = definitions(name)
    yield* transact(Parents.add(0, data(0)))
    yield* transact(Children.add("s", { of: "" }, { dependsOn: { job: Parents, id: 0 }, concurrencyKey: "k" }))
    yield* failNext(Parents, "no")
    assert.strictEqual(yield* transact(Children.resubmit("s", { scheduledAt })), "pending")
    yield* transact(Children.add("next", { of: "" }, { dependsOn: { job: Children, id: "s" } }))
    const acceptWhenDue = Effect.map(
      Children.accept({ maxScheduledTime: scheduledAt, timeout: 0 }),
      Option.getOrUndefined
    )
    return { Parents, Children, acceptWhenDue }
  })

  live(
    "a child that is resubmitted for later fails with its dead parent only when it is due",
    Effect.gen(function*() {
      const { acceptWhenDue, Children } = yield* setUp("still dead")
      assert.isUndefined(yield* acceptNow(Children))
      assert.strictEqual(yield* transact(Children.resubmit("s", { data: { of: "new" } })), "pending")
      assert.isUndefined(yield* acceptWhenDue)
      assert.strictEqual((yield* transact(Children.counts)).dead, 2)
    })
  )

  for (const when of ["before", "after"]) {
    live(
      `a child that is resubmitted for later gets the result of a parent that finishes ${when} it is due`,
      Effect.gen(function*() {
        const { acceptWhenDue, Children, Parents } = yield* setUp(when)
        yield* transact(Parents.requeue(0))
        if (when === "after") assert.isUndefined(yield* acceptWhenDue)
        yield* finishNext(Parents, data(4))
        assert.strictEqual((yield* acceptWhenDue)!.id, "s")
        assert.strictEqual((yield* transact(Children.results("s", Parents)))[0]!.data?.done, 4)
        assert.strictEqual(yield* storedError(Children, "s"), "")
      })
    )
  }

  live(
    "a child that is resubmitted for later does not wait for a parent that now waits for it",
    Effect.gen(function*() {
      const { acceptWhenDue, Children, Parents } = yield* setUp("cycle")
      yield* transact(Parents.remove(0))
      yield* transact(Parents.add(0, data(0), { dependsOn: { job: Children, id: "next" } }))
      assert.isUndefined(yield* acceptWhenDue)
      assert.strictEqual(yield* transact(Parents.getState(0)), "dead")
    })
  )
}

const limitTests = ({ live }: Harness) => {
  live.nightly(
    "a failure propagates through a long dependency chain, and each error has a bounded length",
    Effect.gen(function*() {
      const { Parts: Parents } = definitions("line")
      const LENGTH = byTier({ quick: 600, full: 2_500 })
      for (const from of range(LENGTH / 100)) {
        yield* transact(Effect.forEach(range(100), (i) => {
          const id = 100 * from + i
          return Parents.add(id, data(id), id === 0 ? {} : { dependsOn: parentRefs(Parents, [id - 1]) })
        }))
      }
      yield* failNext(Parents, "x".repeat(1_000))
      yield* until(transact(Parents.counts), ({ dead }) => dead === LENGTH)
      const { items } = yield* transact(Parents.list({ state: "dead", limit: 1_000 }))
      for (const { error } of items) assert.isAtMost(error.length, 4_000)
      assert.strictEqual(yield* Parents.removeAll(), LENGTH)
      yield* assertNoDependencyKeys
    })
  )

  live(
    "a job cannot depend on a missing job, on itself or on a cycle, and the rejected add writes nothing",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("cycles")
      const before = yield* allKeys
      const missing = yield* Effect.flip(
        transact(Children.add("s", { of: "" }, { dependsOn: { job: Parents, id: 7 } }))
      )
      assert.strictEqual((missing as Jobs.ParentNotFound)._tag, "ParentNotFound")
      assert.deepInclude(missing as Jobs.ParentNotFound, { id: "s", parentType: "cycles parents", parentId: 7 })
      const self = yield* Effect.flip(transact(Parents.add(1, data(0), { dependsOn: { job: Parents, id: 1 } })))
      assert.strictEqual(self._tag, "ParentNotFound")
      // A failed operation writes nothing, and the transaction continues.
      yield* transact(Effect.gen(function*() {
        yield* Transaction.set(["other"], Uint8Array.of(1))
        yield* Effect.flip(Children.add("s", { of: "" }, { dependsOn: parentRefs(Parents, [7]) }))
        yield* Transaction.clear(["other"])
      }))
      assert.deepStrictEqual(yield* allKeys, before)
      // Tries to build a cycle indirectly, by adding job 1 again with a dependency on its own dependent.
      yield* transact(Parents.add(1, data(0)))
      yield* transact(Parents.add(2, data(0), { dependsOn: parentRefs(Parents, [1]) }))
      const again = { dependsOn: parentRefs(Parents, [2]), ifExists: "resubmit" } as const
      assert.strictEqual(
        (yield* Effect.flip(failWithDefect(transact(Parents.add(1, data(0), again)))))._tag,
        "InvalidOption"
      )
      assert.strictEqual(yield* transact(Parents.add(1, data(0), { ...again, ifExists: "ignore" })), "ignored")
      yield* transact(Parents.remove(1))
      yield* transact(Parents.add(1, data(0), { dependsOn: parentRefs(Parents, [2]), onParentFailure: "run" }))
      yield* transact(Parents.requeue(2))
      assert.isDefined(yield* acceptNow(Parents))
    })
  )

  live(
    "invalid dependency options fail with InvalidOption",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("named")
      const wrong: ReadonlyArray<unknown> = [
        null,
        7,
        "parts",
        {},
        { id: 1 },
        { job: Parents },
        { job: { type: "parts" }, id: 1 },
        { job: Parents, id: "x".repeat(5_000) },
        [{ job: Parents, id: 1 }, undefined],
        range(1_001).map((id) => ({ job: Parents, id }))
      ]
      for (const dependsOn of wrong) {
        const error = yield* Effect.flip(
          failWithDefect(transact(untyped(Children).add!("s", { of: "" }, { dependsOn })))
        )
        assert.strictEqual((error as Jobs.InvalidOption)._tag, "InvalidOption", String(dependsOn))
      }
      const policyError = yield* Effect.flip(
        failWithDefect(transact(untyped(Children).add!("s", { of: "" }, { onParentFailure: "unknown" })))
      )
      assert.strictEqual((policyError as Jobs.InvalidOption).option, "onParentFailure")
      assert.strictEqual((yield* Effect.flip(transact(Children.parents("s"))))._tag, "JobNotFound")
      yield* transact(Children.add("s", { of: "" }, { dependsOn: [] }))
      const defect = yield* Effect.catchDefect(transact(untyped(Children).results!("s", {})), Effect.succeed)
      assert.deepInclude(defect, { _tag: "InvalidOption", option: "parentType" })
    })
  )
}

const CHILDREN = 3_000

const countWaiting = Effect.map(
  allKeys,
  (rows) => rows.filter(({ key }) => inTable(Waiting)(key)).length
)

const dependentTests = ({ live }: Harness) => {
  live.nightly(
    "thousands of dependents of one job are resolved in bounded background transactions",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("many")
      yield* transact(Effect.forEach(range(2), (id) => Parents.add(id, data(0))))
      yield* inBatches(
        range(CHILDREN),
        (id) => Children.add(id, { of: "" }, { dependsOn: parentRefs(Parents, [id % 2]) })
      )
      yield* finishNext(Parents, data(1))
      yield* failNext(Parents, "no")
      // A new job with the id of a removed parent does not affect the dependents of the old job.
      yield* transact(Parents.remove(0))
      yield* transact(Parents.add(0, data(0)))
      yield* transact(Children.add("new", { of: "" }, { dependsOn: parentRefs(Parents, [0]) }))
      yield* until(countWaiting, (count) => count === 1)
      assert.deepInclude(yield* transact(Children.counts), {
        pending: CHILDREN / 2 + 1,
        running: 0,
        finished: 0,
        dead: CHILDREN / 2
      })
      yield* transact(Children.remove("new"))
      const taken = yield* acceptNow(Children)
      assert.deepStrictEqual((yield* transact(Children.results(taken!.id, Parents)))[0]!.data, data(1))
      yield* Children.removeAll()
      yield* transact(Parents.remove(0))
      yield* assertNoDependencyKeys
    }),
    180_000
  )

  live.slow(
    "dependents that a process left unresolved are resolved by the next process that uses the parent's type",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("ended process")
      yield* transact(Parents.add(0, data(0)))
      yield* inBatches(range(1_000), (id) => Children.add(id, { of: "" }, { dependsOn: parentRefs(Parents, [0]) }))
      yield* inOtherProcess(finishNext(Parents))
      assert.isAbove(yield* countWaiting, 0)
      yield* Parents.accept({ timeout: 0 })
      yield* until(countWaiting, (count) => count === 0)
      assert.strictEqual((yield* transact(Children.counts)).pending, 1_000)
    })
  )

  live(
    "a removed child leaves no dependency keys, and its id can be reused with other parents",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("left")
      yield* transact(Effect.forEach(range(2), (id) => Parents.add(id, data(0))))
      yield* transact(Children.add("s", { of: "" }, { dependsOn: parentRefs(Parents, [0, 1]) }))
      yield* transact(Children.remove("s"))
      yield* transact(Children.add("s", { of: "" }, { dependsOn: parentRefs(Parents, [1]) }))
      yield* finishNext(Parents)
      assert.isUndefined(yield* acceptNow(Children))
      yield* inOtherProcess(finishNext(Parents))
      assert.strictEqual((yield* acceptNow(Children))!.id, "s")
      yield* transact(Children.remove("s"))
      yield* assertNoDependencyKeys
    })
  )

  live(
    "parents that end concurrently in several processes are all counted",
    Effect.gen(function*() {
      const { Parts: Parents, Sums: Children } = definitions("together")
      yield* transact(Effect.forEach(range(40), (id) => Parents.add(id, data(0))))
      yield* transact(Children.add("s", { of: "" }, { dependsOn: parentRefs(Parents, range(40)) }))
      const { path } = yield* CurrentTenant
      for (const _ of range(4)) {
        const worker = Parents.layerWorker((job) => Effect.succeed(Jobs.finalData(data(Number(job.id)))), {
          concurrency: 4
        })
        yield* openLayer(Layer.provide(worker, Layer.fresh(Tenant.layer(path))))
      }
      const job = Option.getOrThrow(yield* Children.accept())
      const parentResults = yield* transact(Children.results(job.id, Parents))
      assert.deepStrictEqual(parentResults.map(({ data }) => data?.done), range(40))
    })
  )
}
