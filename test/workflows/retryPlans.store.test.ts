/** Tests what `retryAll` says about the work that follows the step from which it retries. */
import { assert } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Admin, DgenPersistence, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { DurableQueue } from "effect/workflow"
import { until } from "../support/until.ts"
import { failOnce } from "./controlled.ts"
import { Flow, inOrder, start, startFlow, untilStatus } from "./observe.ts"
import { define, startProcess, step, workflowSuite } from "./support.ts"

const { retryAll } = Admin.workflows

const ship = step([], "ship", Effect.fail("down"))

workflowSuite("the plan of retryAll", (test) => {
  test(
    "it names the executions in which a later step has succeeded",
    Effect.gen(function*() {
      yield* startFlow((n) => inOrder(step([], "quote"), n === 2 ? step([], "deposit") : Effect.succeed(""), ship))
      const [, id] = yield* Effect.all([start(1), start(2), untilStatus("failed", 1), untilStatus("failed", 2)])
      const { affected } = yield* retryAll("Flow", { from: "quote", dryRun: true })
      assert.deepStrictEqual(affected, [{ name: "deposit", count: 1, ids: [id] }])
    })
  )

  test(
    "it names the executions that were started after the step, which keep their payloads",
    Effect.gen(function*() {
      const begin = (name: string, detached = false) => define(name).execute({ n: 1 }, { discard: true, detached })
      const earlier = inOrder(begin("Earlier"), begin("EarlierDetached", true))
      const later = inOrder(begin("Detached", true), step([], "outer", begin("Inner")), begin("Child"))
      yield* startFlow(inOrder(earlier, step([], "quote"), later, ship))
      const [id] = yield* Effect.all([start(), untilStatus("failed")])
      const { affected, startedLater } = yield* retryAll("Flow", { from: "quote", dryRun: true, force: true })
      assert.deepStrictEqual(startedLater, ["Child", "Inner", "Detached"])
      assert.deepInclude(affected, { name: "Child", count: 1, ids: [id] })
    })
  )

  test(
    "it names a later element of a queue, which is not processed again although its job is gone",
    Effect.gen(function*() {
      const log: Array<string> = []
      const Charges = DurableQueue.make({ name: "charges", payload: {}, idempotencyKey: () => "" })
      const charge = DurableQueue.process(Charges, {})
      const shipLater = step([], "ship", failOnce())
      const layers = Layer.mergeAll(
        Flow.toLayer(() => Effect.andThen(Effect.all([step(log, "quote"), charge]), shipLater)),
        DurableQueue.worker(Charges, () => Effect.sync(() => void log.push("charge")))
      )
      yield* startProcess(
        Layer.provide(layers, Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue))
      )
      yield* Effect.andThen(start(), untilStatus("failed"))
      const type = ["PersistedQueue", "DurableQueue/charges"]
      const jobs = Effect.map(Tenant.transact(Admin.jobs.list(type)), ({ items }) => items)
      yield* until(jobs, ([first]) => first?.state === "finished")
      yield* Admin.jobs.removeAll(type, { state: "finished" })
      const { startedLater } = yield* retryAll("Flow", { from: "quote" })
      yield* Flow.execute({ n: 1 })
      assert.deepStrictEqual([log, yield* jobs], [["quote", "charge", "quote"], []])
      assert.deepStrictEqual(startedLater, ["DurableQueue/charges"])
    })
  )
})
