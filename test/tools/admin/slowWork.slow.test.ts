/** Tests that application code which hangs under a lease or a lock is logged, and is a problem in other processes. */
import { assert, describe } from "@effect/vitest"
import { Array, Effect, Layer, Schema } from "effect"
import { Admin, DgenPersistence, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableClock, Workflow } from "effect/workflow"
import type { ProblemOptions } from "../../../src/internal/tools/admin/problems/tenantProblems.ts"
import { addJobs, makeWork, memoryTest as test, StoreCounts } from "../../jobs/queues.ts"
import { inOtherProcess, openLayer } from "../../jobs/support.ts"
import { captureLogs } from "../../server/support.ts"

const { transact } = Tenant
const NO_GRACE = { shutdownGrace: 0 }
const Work = makeWork({ maxRunningPerConcurrencyKey: 1 })
const addJob = transact(Work.add("invoice", "data", { concurrencyKey: "acme" }))
const hangingWorker = Work.layerWorker(() => Effect.never, { ...NO_GRACE, concurrency: 10 })

const readProblems = (options?: ProblemOptions) => inOtherProcess(Admin.tenants.problems(options))

/** Returns the warnings and the problems 250 seconds after `start`. */
const observe = Effect.fnUntraced(function*<E, R>(start: Effect.Effect<unknown, E, R>) {
  const logs = captureLogs()
  yield* Effect.provide(start, logs.layer)
  yield* Effect.sleep("250 seconds")
  const { items } = yield* readProblems()
  return {
    warnings: logs.lines.filter((line) => line.includes("has been running for")),
    problems: items.map(({ _tag, description, subject }) => `${_tag} ${Admin.formatSubject(subject)}: ${description}`)
  }
})

type Observed = Record<"warnings" | "problems", ReadonlyArray<string>>

const NOTHING: Observed = { warnings: [], problems: [] }

/** The intervals double, so there are three warnings. */
const assertReported = ({ problems, warnings }: Observed, warning: RegExp, problem: RegExp) => {
  assert.lengthOf(warnings, 3)
  for (const line of warnings) assert.match(line, warning)
  assert.match(problems.join("\n"), problem)
}

const Flow = Workflow.make("Flow", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => `${id}` })

const startFlow = <R>(body: Effect.Effect<void, never, R>) =>
  Effect.andThen(
    transact(DgenWorkflow.startTx(Flow, { id: 1 })),
    openLayer(Layer.provide(Flow.toLayer(() => body), DgenWorkflow.layer(NO_GRACE)))
  )

const saveProgress = Effect.delay(Effect.orDie(transact(DgenWorkflow.checkLeaseTx)), "10 seconds")
const upload = Activity.make({ name: "upload", execute: Effect.forever(saveProgress) })

class Shop extends DgenServer.Service<Shop>()("Shop", {
  hosted: true,
  state: Schema.Int,
  events: Schema.Int,
  messages: { Order: DgenServer.cast(), Sync: DgenServer.cast({ locks: true }) },
  actions: { Ship: DgenServer.durable({}) }
}) {}

const castToShop = Effect.fnUntraced(function*(tag: "Order" | "Sync") {
  const behaviour = Shop.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Order: (_, state) => DgenServer.noReply(state, [Shop.action("Ship", undefined)]),
      Sync: (_, state) => DgenServer.lock(state)
    }
  })
  yield* openLayer(Layer.provide(Shop.layerHost(behaviour, { ...NO_GRACE, lockTimeout: "1 hour" }), [
    Shop.layerActions({ Ship: () => Effect.never }),
    Shop.layerLocked({ Sync: () => Effect.never })
  ]))
  yield* (yield* Shop.client({ tuid: [1] })).cast(tag)
})

describe("code that hangs", () => {
  test("a job that hangs in its key's only slot is reported until it is removed", function*() {
    const observed = yield* observe(Effect.all([addJob, openLayer(hangingWorker)]))
    assertReported(observed, /work.*invoice.* for (30|90|210) s/, /^slowJob job "?invoice.* for 4m10s/)
    yield* transact(Work.remove("invoice"))
    assert.isEmpty((yield* readProblems()).items)
  })

  test("a job that hangs after some progress is reported with the time since then", function*() {
    const worker = Work.layerWorker(
      (_, { update }) => Effect.andThen(Effect.delay(update("half"), "20 seconds"), Effect.never),
      NO_GRACE
    )
    assertReported(yield* observe(Effect.all([addJob, openLayer(worker)])), /invoice/, /^slowJob.* for 3m50s/)
  })

  test("a job that only renews its lease is reported", function*() {
    const worker = Work.layerWorker(
      (job) => Effect.forever(Effect.delay(transact(Work.update(job)), "20 seconds")),
      NO_GRACE
    )
    assertReported(yield* observe(Effect.all([addJob, openLayer(worker)])), /invoice/, /^slowJob.* for 4m10s/)
  })

  test("a batch handler that hangs is reported", function*() {
    const worker = Work.layerBatchWorker(() => Effect.never, { ...NO_GRACE, maxWait: 0 })
    assertReported(yield* observe(Effect.all([addJob, openLayer(worker)])), /invoice/, /^slowJob job "?invoice/)
  })

  test("a taker of a persisted queue that hangs is reported", function*() {
    const take = Effect.gen(function*() {
      const queue = yield* PersistedQueue.make({ name: "mails", schema: Schema.Int })
      yield* queue.offer(1, { id: "welcome" })
      return yield* queue.take(() => Effect.never)
    }).pipe(Effect.provide(Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)))
    assertReported(yield* observe(Effect.forkScoped(take)), /mails.*welcome/, /^slowJob.*welcome.*mails/)
  })

  test("an activity that hangs is reported by name", function*() {
    const observed = yield* observe(startFlow(Activity.make({ name: "charge", execute: Effect.never })))
    assertReported(
      observed,
      /Flow.*execution.*"charge"/,
      /^slowActivity execution.*"charge".* for 4m10s without reporting progress\.$/
    )
  })

  test("an activity that hangs after some progress is reported, although another makes progress", function*() {
    const charge = Activity.make({ name: "charge", execute: Effect.andThen(saveProgress, Effect.never) })
    const observed = yield* observe(startFlow(Effect.all([upload, charge], { concurrency: 2, discard: true })))
    assertReported(
      observed,
      /"charge"/,
      /^slowActivity execution.*"charge".* for 4m(0+s)? without reporting progress\.$/
    )
  })

  test("a durable action that hangs is reported", function*() {
    assertReported(yield* observe(castToShop("Order")), /Shop.*Ship/, /slowJob.*Ship/)
  })

  test("a locked handler that hangs is reported", function*() {
    assertReported(yield* observe(castToShop("Sync")), /Shop.*"Sync"/, /^longLock/)
  })

  test("a projection's handler that hangs is reported", function*() {
    const projection = openLayer(Shop.layerProjection("search", () => Effect.never, NO_GRACE))
    const observed = yield* observe(Effect.all([projection, transact(Shop.emitTx(1, { tuid: [1] }))]))
    assertReported(observed, /search/, /laggingProjection/)
  })

  test("a truncated report has the oldest slow job, and does not read the backlog", function*() {
    yield* observe(Effect.all([addJob, openLayer(hangingWorker)]))
    yield* observe(addJobs(Work, ["a", "b", "c"], 200))
    const store = new StoreCounts()
    const { isTruncated, items } = yield* store.of(readProblems({ limit: 1 }))
    assert.deepStrictEqual([isTruncated, items.map(({ job }) => job?.id.json)], [true, ["invoice"]])
    assert.isBelow(store.reads, 200)
  })
})

describe("long work that does not hang", () => {
  test("a job that keeps storing data is not reported", function*() {
    const worker = Work.layerWorker(
      (job) => Effect.forever(Effect.delay(transact(Work.update(job, "progress")), "20 seconds")),
      NO_GRACE
    )
    assert.deepStrictEqual(yield* observe(Effect.all([addJob, openLayer(worker)])), NOTHING)
  })

  test("a job that has waited long for a worker is not reported", function*() {
    const start = Effect.forkScoped(Effect.delay(openLayer(hangingWorker), "230 seconds"))
    assert.deepStrictEqual(yield* observe(Effect.all([addJob, start])), NOTHING)
  })

  test("a job that waits for its batch to fill is not reported", function*() {
    const worker = Work.layerBatchWorker(() => Effect.void, { ...NO_GRACE, maxWait: "5 minutes" })
    assert.deepStrictEqual(yield* observe(Effect.all([addJob, openLayer(worker)])), NOTHING)
  })

  test("an activity that keeps committing with checkLeaseTx is not reported, nor is one around it", function*() {
    assert.deepStrictEqual(yield* observe(startFlow(Activity.make({ name: "export", execute: upload }))), NOTHING)
  })

  test("a run of many short activities is not reported", function*() {
    const step = (n: number) => Activity.make({ name: `step ${n}`, execute: Effect.sleep("20 seconds") })
    const body = Effect.forEach(Array.range(1, 20), step, { discard: true })
    assert.deepStrictEqual(yield* observe(startFlow(body)), NOTHING)
  })

  test("an activity that continues after a long suspension is not reported", function*() {
    const execute = Effect.andThen(DurableClock.sleep({ name: "nap", duration: "230 seconds" }), Effect.never)
    assert.deepStrictEqual(yield* observe(startFlow(Activity.make({ name: "remind", execute }))), NOTHING)
  })
})
