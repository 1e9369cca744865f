/** An operator stops the executions in which a step has recorded a wrong result, and retries them from that step. */
import { assert } from "@effect/vitest"
import { Array, Clock, Effect, Fiber, Layer, Schema } from "effect"
import { Admin, DgenPersistence, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableQueue, Workflow } from "effect/workflow"
import { until, untilTrue } from "../support/until.ts"
import {
  awaitGate,
  awaitSignal,
  Child,
  concurrently,
  detailOf,
  finish,
  Flow,
  inOrder,
  signal,
  start,
  startFlow,
  storedSleep,
  undoable,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { type Body, define, openGate, startProcess, step, workflowSuite } from "./support.ts"

const { retryAll, stopAll } = Admin.workflows

const FROM_QUOTE = { stopped: true, from: "quote" }

/** Starts a process whose executions wait for an address, record the current price, run `approval` and charge that price. */
const startShop = Effect.fnUntraced(function*(approval: (log: Array<string>) => Body = () => awaitGate) {
  const shop = { price: 10_000, log: [] as Array<string> }
  const quote = Activity.make({ name: "quote", success: Schema.Int, execute: Effect.sync(() => shop.price) })
  const pay = Effect.flatMap(quote, (price) => inOrder(approval(shop.log), step(shop.log, `charge ${price}`)))
  yield* startFlow(inOrder(undoable(shop.log, "reserve"), awaitSignal("address"), pay))
  return shop
})

const order = (n = 1) => Effect.all([start(n), signal("address", n), untilWaiting("gate", n)])

workflowSuite("a step has recorded a wrong result", (test) => {
  test(
    "a stopped execution neither compensates nor goes on, and a retry keeps its signals and its caller",
    Effect.gen(function*() {
      const shop = yield* startShop(() => Effect.race(awaitGate, storedSleep("deadline", 3_000)))
      const [id] = yield* order()
      const caller = yield* Effect.forkChild(Flow.execute({ n: 1 }))
      const refusal = yield* Effect.flip(Tenant.transact(Admin.workflows.retry("Flow", id, { from: "quote" })))
      assert.include(refusal.message, "workflows stop-all")
      assert.strictEqual(yield* stopAll("Flow", "quote"), 1)
      const deployed = yield* startFlow(awaitGate)
      yield* Effect.all([openGate(Flow, 1), Effect.sleep(4_000), deployed.stop])
      assert.include((yield* detailOf()).problem?.message, "an operator has stopped")
      shop.price = 100
      assert.include(yield* retryAll("Flow", FROM_QUOTE), { retried: 1, discarded: 0 })
      assert.deepStrictEqual([yield* Fiber.join(caller), shop.log], ["charge 100", ["reserve", "charge 100"]])
    })
  )

  test(
    "stopAll selects unfinished executions by the time of the step, and a retry without a step lets them go on",
    Effect.gen(function*() {
      const shop = yield* startShop((log) =>
        Effect.andThen(Effect.ignore(step(log, "mail", Effect.fail(""))), awaitGate)
      )
      const now = Effect.delay(Clock.currentTimeMillis, 10)
      yield* Effect.all([start(2), start(5), order(1)])
      const [endedAfter, , , , endedBefore] = yield* Effect.all([now, order(2), order(3), finish(3), now, order(4)])
      const stop = (dryRun: boolean) => stopAll("Flow", "quote", { endedAfter, endedBefore, dryRun })
      assert.deepStrictEqual(yield* Effect.forEach([true, false, false], stop), [1, 1, 0])
      yield* untilStatus("stopped", 2)
      shop.log.length = 0
      yield* Effect.andThen(retryAll("Flow", { stopped: true }), finish(2))
      assert.deepStrictEqual(shop.log, ["charge 10000"])
    })
  )

  test(
    "stopAll ends a run in progress",
    Effect.gen(function*() {
      let isInterrupted = false
      const hang = Effect.onInterrupt(Effect.never, () => Effect.sync(() => isInterrupted = true))
      const shop = yield* startShop((log) => step(log, "check", isInterrupted ? Effect.void : hang))
      yield* Effect.all([start(), signal("address"), untilTrue(() => shop.log.includes("check"))])
      yield* Effect.andThen(stopAll("Flow", "quote"), untilTrue(() => isInterrupted))
      shop.price = 100
      yield* Effect.andThen(retryAll("Flow", FROM_QUOTE), Flow.execute({ n: 1 }))
      assert.deepStrictEqual(shop.log, ["reserve", "check", "check", "charge 100"])
    })
  )

  test(
    "retryAll leaves an execution that a failure has stopped, until an operator has stopped it too",
    Effect.gen(function*() {
      const body = inOrder(step([], "quote"), step([], "charge", Effect.fail("down")))
      yield* startProcess(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => body))
      yield* Effect.andThen(start(), untilStatus("stopped"))
      assert.include(yield* retryAll("Flow", FROM_QUOTE), { retried: 0, refused: 1 })
      yield* stopAll("Flow", "quote")
      assert.include(yield* retryAll("Flow", FROM_QUOTE), { retried: 1, refused: 0 })
    })
  )

  test(
    "the stop of an execution that is compensating can be taken back",
    Effect.gen(function*() {
      const log: Array<string> = []
      const refund = Effect.ignore(inOrder(awaitGate, step(log, "refund")))
      yield* startFlow(inOrder(Flow.withCompensation(step(log, "quote"), () => refund), Effect.fail("down")))
      yield* Effect.all([start(), untilWaiting("gate"), stopAll("Flow", "quote")])
      assert.include(yield* retryAll("Flow", FROM_QUOTE), { retried: 0, refused: 1 })
      assert.include(yield* retryAll("Flow", { stopped: true }), { retried: 1, refused: 0 })
      assert.deepStrictEqual([yield* Effect.flip(finish()), log], ["down", ["quote", "refund"]])
    })
  )

  for (const activities of [["quote", "tax"], ["tax", "quote"]]) {
    test(
      `after stops for ${activities.join(" and ")}, retryAll refuses to keep the wrong result of the earlier step`,
      Effect.gen(function*() {
        const shop = yield* startShop((log) => inOrder(step(log, "tax"), awaitGate))
        yield* order()
        const counts = yield* Effect.forEach(activities, (activity) => stopAll("Flow", activity))
        const { refusals } = yield* retryAll("Flow", { stopped: true, from: "tax" })
        assert.include(refusals[0]?.message, `because of which the execution was stopped: "quote"`)
        shop.price = 100
        yield* retryAll("Flow", FROM_QUOTE)
        assert.deepStrictEqual([counts, yield* finish()], [[1, 1], "charge 100"])
      })
    )
  }

  test(
    "the plan of retryAll names the executions in which a later step has succeeded",
    Effect.gen(function*() {
      yield* startShop((log) => inOrder(awaitGate, step(log, "deposit"), awaitSignal("delivery")))
      const [, [id]] = yield* Effect.all([order(1), order(2), openGate(Flow, 2), untilWaiting("delivery", 2)])
      yield* stopAll("Flow", "quote")
      const { affected } = yield* retryAll("Flow", { ...FROM_QUOTE, dryRun: true })
      assert.deepStrictEqual(affected, [{ name: "deposit", count: 1, ids: [id] }])
    })
  )

  test(
    "the plan of retryAll names the executions that were started after the step, which keep their payloads",
    Effect.gen(function*() {
      const begin = (name: string, detached = false) => define(name).execute({ n: 1 }, { discard: true, detached })
      const earlier = inOrder(begin("Earlier"), begin("EarlierDetached", true))
      const later = inOrder(begin("Detached", true), step([], "outer", begin("Inner")), Child.execute({ n: 1 }))
      yield* startFlow(inOrder(earlier, step([], "quote"), later))
      const [id] = yield* Effect.all([start(), untilWaiting("Child"), stopAll("Flow", "quote")])
      const { affected, startedLater } = yield* retryAll("Flow", { ...FROM_QUOTE, dryRun: true, force: true })
      assert.deepStrictEqual(startedLater, ["Child", "Inner", "Detached"])
      assert.deepInclude(affected, { name: "Child", count: 1, ids: [id] })
    })
  )

  test(
    "a retry names a later element of a queue, and does not process it again although its job is gone",
    Effect.gen(function*() {
      const log: Array<string> = []
      const Charges = DurableQueue.make({ name: "charges", payload: {}, idempotencyKey: () => "" })
      const charge = DurableQueue.process(Charges, {})
      const layers = Layer.mergeAll(
        Flow.toLayer(() => Effect.andThen(Effect.all([step(log, "quote"), charge]), awaitGate)),
        DurableQueue.worker(Charges, () => Effect.sync(() => void log.push("charge")))
      )
      yield* startProcess(
        Layer.provide(layers, Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue))
      )
      yield* Effect.all([start(), untilWaiting("gate"), stopAll("Flow", "quote")])
      const type = ["PersistedQueue", "DurableQueue/charges"]
      const jobs = Effect.map(Tenant.transact(Admin.jobs.list(type)), ({ items }) => items)
      yield* until(jobs, ([first]) => first?.state === "finished")
      yield* Admin.jobs.removeAll(type, { state: "finished" })
      const { startedLater } = yield* retryAll("Flow", FROM_QUOTE)
      yield* finish()
      assert.deepStrictEqual([log, yield* jobs], [["quote", "charge", "quote"], []])
      assert.deepStrictEqual(startedLater, ["DurableQueue/charges"])
    })
  )

  // The writes that discard 300 steps do not fit the transaction of the retry.
  for (const [declare, steps] of [[test, 1], [test.slow, 300]] as const) {
    declare(
      `a retry over ${steps} steps lists and discards the later signals, whether or not they were received`,
      Effect.gen(function*() {
        const work = concurrently(...Array.makeBy(steps, (n) => step([], `work ${n}`)))
        const shop = yield* startShop(() => inOrder(work, awaitSignal("early"), awaitGate, awaitSignal("late")))
        const [, [id]] = yield* Effect.all([signal("early"), Effect.delay(order(), 10)])
        yield* Effect.all([openGate(Flow, 1), untilWaiting("late"), stopAll("Flow", "quote"), signal("late")])
        shop.price = 100
        const withoutStep = yield* Effect.flip(retryAll("Flow", { stopped: true, discardSignals: true }))
        assert.strictEqual(withoutStep._tag, "InvalidOption")
        for (const dryRun of [true, false]) {
          const { discardedSignals } = yield* retryAll("Flow", { ...FROM_QUOTE, discardSignals: true, dryRun })
          assert.deepStrictEqual(discardedSignals, [{ id, name: "gate" }, { id, name: "late" }])
        }
        yield* Effect.all([untilWaiting("gate"), openGate(Flow, 1), untilWaiting("late"), signal("late")])
        assert.strictEqual(yield* Flow.execute({ n: 1 }), "charge 100")
      })
    )
  }

  test.slow(
    "a retry completes the writes of an earlier one that no run has made",
    Effect.gen(function*() {
      const log: Array<string> = []
      const work = concurrently(...Array.makeBy(300, (n) => step([], `work ${n}`)))
      const body = inOrder(step(log, "quote"), work, step(log, "tax"), awaitGate)
      const first = yield* startFlow(body)
      yield* Effect.all([start(), untilWaiting("gate"), first.stop])
      for (const from of ["quote", "tax"]) {
        yield* Effect.andThen(stopAll("Flow", from), retryAll("Flow", { stopped: true, from }))
      }
      yield* Effect.andThen(startFlow(body), finish())
      assert.deepStrictEqual(log, ["quote", "tax", "quote", "tax"])
    })
  )
})
