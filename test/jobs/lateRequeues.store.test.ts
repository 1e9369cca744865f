/** Tests that a dead job stays until someone decides about it, and that its requeue needs `force` after 30 days. */
import { assert } from "@effect/vitest"
import { Duration, Effect, Logger, Schema } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { jumpTo } from "../support/virtualTime.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, openLayer, pass } from "./support.ts"

const { transact } = Tenant

const Refunds = Jobs.make("refunds", { data: Schema.Int, maxAttempts: 1 })

const addDead = Effect.fnUntraced(function*(id: string) {
  yield* transact(Refunds.add(id, 1_900))
  yield* transact(Refunds.fail((yield* acceptNow(Refunds))!, "the provider is down"))
})

const jumpToDay = (day: number) => jumpTo(Duration.toMillis(Duration.days(day)))

const deadIds = Effect.map(transact(Refunds.list({ state: "dead" })), ({ items }) => items.map(({ id }) => id))

jobsSuite("old dead jobs", ({ timed }) => {
  timed(
    "a dead job and its problem are still there after a year",
    0,
    Effect.gen(function*() {
      yield* addDead("old")
      yield* jumpToDay(365)
      yield* Effect.andThen(openLayer(Refunds.layerWorker(() => Effect.void)), pass("1 minute"))
      assert.deepStrictEqual(yield* deadIds, ["old"])
      assert.include((yield* Admin.tenants.problems()).items.map(({ _tag }) => _tag), "deadJobs")
    })
  )

  timed(
    "a job that has been dead for over 30 days is requeued only by force, and resubmitted only with new data",
    0,
    Effect.gen(function*() {
      yield* Effect.forEach(["a", "b", "c", "in time"], addDead)
      yield* jumpToDay(30)
      assert.isTrue(yield* transact(Refunds.requeue("in time")))
      yield* pass(1)
      assert.instanceOf(yield* Effect.flip(transact(Refunds.requeue("a"))), Jobs.DeadTooLong)
      assert.instanceOf(yield* Effect.flip(transact(Refunds.resubmit("a"))), Jobs.DeadTooLong)
      assert.include((yield* Effect.flip(transact(Admin.jobs.requeue("refunds", "a")))).message, "--force")
      assert.deepStrictEqual(yield* deadIds, ["a", "b", "c"])

      assert.isTrue(yield* transact(Refunds.requeue("a", { force: true })))
      assert.strictEqual(yield* transact(Admin.jobs.requeue("refunds", "b", { force: true })), "pending")
      assert.strictEqual(yield* transact(Refunds.resubmit("c", { data: 500 })), "pending")
    })
  )

  timed(
    "requeueAll skips and counts the jobs that have been dead for over 30 days, unless it is forced",
    0,
    Effect.gen(function*() {
      yield* Effect.forEach(["a", "b"], addDead)
      yield* Effect.andThen(jumpToDay(31), addDead("recent"))
      const lines: Array<string> = []
      const logger = Logger.layer([Logger.make(({ message }) => lines.push(String(message)))])
      assert.strictEqual(yield* Effect.provide(Refunds.requeueAll(), logger), 1)
      assert.match(lines.join(), /skipped 2 that had been dead for over 30 days/)
      assert.strictEqual(yield* Admin.jobs.requeueAll("refunds"), 0)
      assert.deepInclude(yield* Effect.flip(Refunds.requeueAll({ force: "no" as never })), { option: "force" })
      assert.deepStrictEqual(yield* deadIds, ["a", "b"])

      assert.strictEqual(yield* Refunds.requeueAll({ force: true, where: ({ id }) => id === "a" }), 1)
      assert.strictEqual(yield* Admin.jobs.requeueAll("refunds", { force: true }), 1)
    })
  )
})
