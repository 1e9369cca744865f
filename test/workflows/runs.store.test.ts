/** Tests leases, abandonment, costs, retention and the workers' slots (rule W3). */
import { assert } from "@effect/vitest"
import { Clock, Effect, Latch, Layer, Option, Schema, Stream } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import { RETRY_BUDGET_MILLIS } from "../../src/internal/backend/shared/retries.ts"
import { outlastingStore } from "../support/suiteTime.ts"
import { byTier } from "../support/tier.ts"
import { until, untilTrue } from "../support/until.ts"
import { makeGauge } from "./observe.ts"
import {
  countRows,
  define,
  Gate,
  openGate,
  startProcess,
  step,
  UNCACHED,
  untilResult,
  workflowSuite
} from "./support.ts"

const Flow = define("Flow")
const Child = define("Child")
const SHORT = { leaseTimeout: outlastingStore(400), shutdownGrace: "100 millis" } as const

/** A saga whose second step runs `work`. */
const saga = (log: Array<string>, name: string, work: Effect.Effect<unknown>) =>
  Flow.toLayer(Effect.fnUntraced(function*() {
    yield* Flow.withCompensation(step(log, "reserve"), () => Effect.sync(() => log.push("compensated")))
    const execute = Effect.as(Effect.andThen(Effect.sync(() => log.push(name)), work), name)
    return yield* Activity.make({ name: "charge", success: Schema.String, execute })
  }))

workflowSuite("runs", (test) => {
  test(
    "a shutdown abandons a run without compensation, and another process continues it",
    Effect.gen(function*() {
      const log: Array<string> = []
      const old = yield* startProcess(saga(log, "old", Effect.ensuring(Effect.never, Effect.die("cleanup"))), SHORT)
      const id = yield* Flow.execute({ n: 1 }, { discard: true })
      yield* untilTrue(() => log.includes("old"))
      yield* old.stop
      assert.isTrue(Option.isNone(yield* Flow.poll(id)))
      yield* startProcess(saga(log, "new", Effect.void))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "new")
      assert.deepStrictEqual(log, ["reserve", "old", "new"])
    })
  )

  test(
    "a shutdown records the activity in progress, and starts no other",
    Effect.gen(function*() {
      const log: Array<string> = []
      const worker = Flow.toLayer(() => Effect.andThen(step(log, "slow", Effect.sleep(500)), step(log, "next")))
      const old = yield* startProcess(worker)
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* untilTrue(() => log.length > 0)
      yield* old.stop
      assert.deepStrictEqual(log, ["slow"])
      yield* startProcess(worker)
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "next")
      assert.deepStrictEqual(log, ["slow", "next"])
    })
  )

  test(
    "the result of a run that has lost its lease is rejected, and that run compensates nothing",
    Effect.gen(function*() {
      const log: Array<string> = []
      const proceed = Latch.makeUnsafe()
      const old = yield* startProcess(saga(log, "old", Effect.uninterruptible(proceed.await)), SHORT)
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* untilTrue(() => log.includes("old"))
      old.store.isDown = true
      yield* startProcess(saga(log, "new", Effect.andThen(proceed.await, Effect.sleep(500))), SHORT)
      yield* untilTrue(() => log.includes("new"))
      old.store.isDown = false
      yield* proceed.open
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "new")
      assert.deepStrictEqual(log, ["reserve", "old", "new"])
    })
  )

  test(
    "lost processes use up none of an activity's attempts",
    Effect.gen(function*() {
      const attempts: Array<number> = []
      const worker = (work: Effect.Effect<void>) =>
        Flow.toLayer(() => {
          const note = Effect.map(Activity.CurrentAttempt, (attempt) => attempts.push(attempt))
          return Activity.retry(step([], "once", Effect.andThen(note, work)), { times: 1 })
        })
      yield* Flow.execute({ n: 1 }, { discard: true })
      for (const count of [1, 2, 3]) {
        const { store } = yield* startProcess(worker(Effect.never), SHORT)
        yield* untilTrue(() => attempts.length === count)
        store.isDown = true
      }
      yield* startProcess(worker(Effect.void), SHORT)
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "once")
      assert.deepStrictEqual(attempts, [1, 1, 1, 1])
    })
  )

  test.slow(
    "a failure of the store delays a step and does not become a result",
    Effect.gen(function*() {
      const log: Array<string> = []
      const proceed = Latch.makeUnsafe()
      // The lease must outlast the outage, or the step could run again in a new run.
      const { store } = yield* startProcess(saga(log, "charge", proceed.await), { leaseTimeout: "5 minutes" })
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* untilTrue(() => log.includes("charge"))
      store.isDown = true
      yield* proceed.open
      // A shorter outage would not reach the workflow's engine, because the transaction itself retries.
      yield* Effect.sleep(RETRY_BUDGET_MILLIS + 5_000)
      store.isDown = false
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "charge")
      assert.deepStrictEqual(log, ["reserve", "charge"])
    })
  )

  test(
    "a suspension without a cache releases resources, runs no compensation or finalizer, and costs no transactions",
    Effect.gen(function*() {
      const log: Array<string> = []
      const note = (line: string) => () => Effect.sync(() => void log.push(line))
      const waitInBranch = Effect.andThen(Workflow.addFinalizer(note("branch")), DurableDeferred.await(Gate))
      const { store } = yield* startProcess(
        Flow.toLayer(Effect.fnUntraced(function*() {
          yield* Workflow.provideScope(Effect.addFinalizer(note("released")))
          yield* Workflow.withCompensation(Effect.void, note("compensated"))
          yield* Workflow.addFinalizer(note("finalized"))
          return yield* DurableDeferred.raceAll({
            name: "r",
            success: Schema.String,
            error: Schema.Never,
            effects: [waitInBranch]
          })
        })),
        { ...SHORT, ...UNCACHED }
      )
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* untilResult(Flow, 1, "Suspended")
      yield* untilTrue(() => log.length > 0)
      assert.deepStrictEqual(log, ["released"])
      yield* Effect.sleep(1_000)
      const before = store.transactions
      yield* Effect.sleep(2_000)
      // A heartbeat alone would take 15 transactions.
      assert.isAtMost(store.transactions - before, 3)
      yield* openGate(Flow, 1)
      yield* Flow.execute({ n: 1 })
      assert.deepStrictEqual(log, ["released", "branch", "finalized", "released"])
    })
  )

  test.slow(
    "a step takes one transaction, and a replay reads all earlier steps in a few",
    Effect.gen(function*() {
      const steps = byTier({ quick: 200, full: 1_000 })
      const transactions: Array<number> = []
      const { store } = yield* startProcess(
        Flow.toLayer(Effect.fnUntraced(function*() {
          for (let i = 0; i < steps; i++) yield* step([], `step ${i}`)
          transactions.push(store.transactions)
          return yield* DurableDeferred.await(Gate)
        })),
        UNCACHED
      )
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* untilResult(Flow, 1, "Suspended")
      const before = store.transactions
      yield* openGate(Flow, 1)
      yield* Flow.execute({ n: 1 })
      // On the live clock, the run also renews its lease.
      assert.isBelow(transactions[0]!, 1.15 * steps)
      assert.isBelow(transactions[1]! - before, 20)
    })
  )

  test(
    "a finished execution is removed after its retention, and its id is then new",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startProcess(Flow.toLayer(() => step(log, "work")), { ...SHORT, retention: "2 seconds" })
      yield* Flow.execute({ n: 1 })
      yield* Flow.execute({ n: 1 })
      assert.strictEqual(log.length, 1)
      yield* until(countRows, (rows) => rows === 0)
      yield* Flow.execute({ n: 1 })
      assert.strictEqual(log.length, 2)
    })
  )

  test(
    "a finished child is kept while its parent is unfinished",
    Effect.gen(function*() {
      yield* startProcess(
        Layer.merge(
          Flow.toLayer(({ n }) => Effect.andThen(Child.execute({ n }), DurableDeferred.await(Gate))),
          Child.toLayer(() => Effect.succeed("done"))
        ),
        { ...SHORT, retention: "500 millis" }
      )
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* Effect.sleep(3_000)
      assert.isTrue(Option.isSome(yield* Child.poll(yield* Child.executionId({ n: 1 }))))
      yield* openGate(Flow, 1)
      yield* until(countRows, (rows) => rows === 0)
    })
  )

  test(
    "a deferred without an execution expires, unless the execution starts in time",
    Effect.gen(function*() {
      const worker = Flow.toLayer(() =>
        Effect.andThen(
          DurableClock.sleep({ name: "nap", duration: 3_000, inMemoryThreshold: 0 }),
          DurableDeferred.await(Gate)
        )
      )
      yield* startProcess(worker, { ...SHORT, retention: "1 second" })
      yield* Effect.sleep(500)
      yield* openGate(Flow, 1)
      yield* until(countRows, (rows) => rows === 0)
      yield* openGate(Flow, 2)
      assert.strictEqual(yield* Flow.execute({ n: 2 }), "open")
    })
  )

  test(
    "a chain of children that is longer than the worker's concurrency finishes",
    Effect.gen(function*() {
      yield* startProcess(Flow.toLayer(({ n }) => n === 0 ? Effect.succeed("leaf") : Flow.execute({ n: n - 1 })), {
        concurrency: 1
      })
      assert.strictEqual(yield* Flow.execute({ n: 10 }), "leaf")
    })
  )

  test(
    "short sleeps do not occupy a worker, and activities do",
    Effect.gen(function*() {
      const gauge = makeGauge(2)
      const worker = Flow.toLayer(() =>
        Effect.tap(step([], "work", gauge.work), DurableClock.sleep({ name: "nap", duration: 3_000 }))
      )
      yield* startProcess(worker, { concurrency: 2 })
      const startedAt = yield* Clock.currentTimeMillis
      yield* Effect.forEach(Array.from({ length: 12 }), (_, n) => Flow.execute({ n }), { concurrency: "unbounded" })
      assert.isBelow((yield* Clock.currentTimeMillis) - startedAt, 6_000)
      assert.strictEqual(gauge.peak, 2)
    })
  )

  test(
    "an execution whose payload one version cannot decode waits for a version that can",
    Effect.gen(function*() {
      const Old = Workflow.make("Flow", { payload: { n: Schema.String }, idempotencyKey: ({ n }) => n })
      const old = yield* startProcess(Old.toLayer(() => Effect.void))
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* Effect.sleep(500)
      yield* old.stop
      yield* startProcess(Flow.toLayer(() => Effect.succeed("new")))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "new")
    })
  )

  test(
    "the consistency check reports an execution without a job, and resume repairs it",
    Effect.gen(function*() {
      const id = yield* Flow.execute({ n: 1 }, { discard: true })
      yield* Tenant.transact(Jobs.make(["effect-dgen/workflow", "Flow"], { data: Schema.Null }).remove(id))
      const findings = yield* Stream.runCollect(Admin.tenants.check())
      assert.deepStrictEqual(findings.map(({ problem }) => problem), [
        `workflow "Flow", execution "${id}": the execution has lost the job that runs it and later deletes it, ` +
        "so it neither continues nor expires"
      ])
      yield* Flow.resume(id)
      yield* startProcess(Flow.toLayer(() => Effect.succeed("done")))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "done")
    })
  )

  test(
    "a compensation that suspends continues after its deadline",
    Effect.gen(function*() {
      const log: Array<string> = []
      const wait = DurableClock.sleep({ name: "nap", duration: 500, inMemoryThreshold: 0 })
      const undo = () => Effect.asVoid(Effect.andThen(wait, Effect.orDie(step(log, "undo"))))
      yield* startProcess(
        Flow.toLayer(() => Effect.andThen(Flow.withCompensation(step(log, "do"), undo), Effect.fail("refused")))
      )
      assert.strictEqual(yield* Effect.flip(Flow.execute({ n: 1 })), "refused")
      assert.deepStrictEqual(log, ["do", "undo"])
    })
  )
})
