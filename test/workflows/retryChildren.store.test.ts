/** Tests the retries that keep a child, or other work that the discarded steps have started. */
import { assert } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Admin, DgenPersistence, DgenWorkflow, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { DurableQueue } from "effect/workflow"
import type { RetryOptions } from "../../src/internal/tools/admin/workflows/retry.ts"
import { formatPlan } from "../../src/internal/tools/admin/workflows/retryPlan.ts"
import { untilTrue } from "../support/until.ts"
import { Child, concurrently, Flow, inOrder, note, start, untilStatus } from "./observe.ts"
import { type Body, define, increment, startProcess, step, workflowSuite } from "./support.ts"

const Middle = define("Middle")
const Charges = DurableQueue.make({ name: "charges", payload: {}, idempotencyKey: () => "" })
const QUEUE = "DurableQueue/charges"

const child = Child.execute({ n: 1 })
const discarded = Child.execute({ n: 1 }, { discard: true })
const detached = Child.execute({ n: 1 }, { discard: true, detached: true })
const element = Effect.as(DurableQueue.process(Charges, {}), "") as Effect.Effect<string>
const reserve = step([], "reserve")
const execute = Flow.execute({ n: 1 })

const retry = (options: RetryOptions) =>
  Effect.flatMap(start(), (id) => Tenant.transact(Admin.workflows.retry("Flow", id, options)))

/** Runs an order until its first shipment has failed. An `unfinished` charge has no worker. */
const failOrder = Effect.fnUntraced(function*(pay: Body, charge: "refunded" | "unfinished" | "paid") {
  const log: Array<string> = []
  let shipments = 0
  const charged = Effect.orDie(untilTrue(() => charge === "unfinished" || log.includes("charge")))
  const order = inOrder(
    charge === "refunded" ? Flow.withCompensation(pay, () => Effect.asVoid(Effect.orDie(step(log, "refund")))) : pay,
    step([], "ship", Effect.andThen(charged, () => shipments++ === 0 ? Effect.fail("down") : Effect.void))
  )
  const workers = Layer.mergeAll(
    Middle.toLayer(() => child),
    Child.toLayer(() => step(log, "charge")),
    DurableQueue.worker(Charges, () => Effect.asVoid(note(log, "charge")))
  )
  const layers = Layer.merge(Flow.toLayer(() => order), charge === "unfinished" ? Layer.empty : workers)
  yield* startProcess(Layer.provide(layers, Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)))
  yield* Effect.flip(execute)
  return log
})

const assertNeedsForce = Effect.fnUntraced(function*(options: RetryOptions, name: string) {
  const refusal = yield* Effect.flip(retry(options))
  assert.include(refusal as object, { _tag: "OperationRefused", reason: "startedLater" })
  const { refusals } = yield* Admin.workflows.retryAll("Flow", options)
  const plan = formatPlan(yield* retry({ ...options, dryRun: true }))
  for (const text of [refusal.message, refusals[0]!.message, plan]) assert.match(text, RegExp(`--force.*"${name}"`))
  yield* retry({ ...options, force: true })
  assert.strictEqual(yield* execute, "ship")
})

workflowSuite("retries that keep children", (test) => {
  const briefly = (work: Effect.Effect<string>) => Effect.as(Effect.timeoutOption(work, 500), "")
  const cases = [
    ["refunded", "a child", inOrder(reserve, child), "reserve", "Child"],
    ["refunded", "the child that it starts from", child, "Child", "Child"],
    [
      "refunded",
      "the child that it starts from, which is awaited late",
      inOrder(discarded, reserve, child),
      "Child",
      "Child"
    ],
    ["refunded", "a child beside its step", concurrently(step([], "slow", Effect.sleep(300)), child), "slow", "Child"],
    ["refunded", "a child of an activity", step([], "pay", child), "pay", "Child"],
    ["refunded", "a grandchild", inOrder(reserve, Middle.execute({ n: 1 })), "reserve", "Middle"],
    ["refunded", "a detached execution", inOrder(reserve, detached), "reserve", "Child"],
    ["refunded", "a detached execution of an activity", step([], "pay", detached), "pay", "Child"],
    ["refunded", "a queue's element", inOrder(reserve, element), "reserve", QUEUE],
    ["refunded", "an element of an activity", step([], "pay", element), "pay", QUEUE],
    ["unfinished", "a discarded child", inOrder(reserve, discarded), "reserve", "Child"],
    ["unfinished", "a child of an activity", step([], "pay", discarded), "pay", "Child"],
    ["unfinished", "a detached execution", inOrder(reserve, detached), "reserve", "Child"],
    ["unfinished", "a queue's element", inOrder(reserve, briefly(element)), "reserve", QUEUE],
    ["unfinished", "an element of an activity", step([], "pay", briefly(element)), "pay", QUEUE]
  ] as const
  for (const [charge, place, pay, from, name] of cases) {
    test(
      `a retry needs force to keep the ${charge} charge of ${place}`,
      Effect.andThen(failOrder(pay, charge), assertNeedsForce({ from, undone: [] }, name))
    )
  }

  const accepted = [
    ["paid", "later work that has finished", inOrder(reserve, discarded, element)],
    ["unfinished", "a detached execution of an earlier activity", inOrder(step([], "pay", detached), reserve)],
    ["refunded", "earlier work", inOrder(child, element, reserve)],
    ["paid", "a child of an earlier activity", inOrder(step([], "pay", child), reserve)]
  ] as const
  for (const [charge, work, pay] of accepted) {
    test(
      `a retry needs no force to keep ${work}`,
      Effect.gen(function*() {
        yield* failOrder(pay, charge)
        if (charge === "paid") yield* untilStatus("succeeded", 1, Child)
        yield* retry({ from: "reserve", undone: [] })
        assert.strictEqual(yield* execute, "ship")
      })
    )
  }

  test(
    "one refusal lists all that force overrides, and following its advice charges a refunded order again",
    Effect.gen(function*() {
      const book = Effect.as(DgenWorkflow.activityTx({ name: "book", execute: Effect.asVoid(increment("a")) }), "")
      const log = yield* failOrder(inOrder(reserve, book, Middle.execute({ n: 1 }), element), "refunded")
      const { message } = yield* Effect.flip(retry({ from: "reserve", undone: [] }))
      for (const part of [`"book"`, `"Middle"`, QUEUE, "removeTx", "from outside", "job"]) assert.include(message, part)
      yield* Effect.andThen(Tenant.transact(DgenWorkflow.removeTx(Flow, "1")), execute)
      assert.deepStrictEqual(log, ["charge", "charge", "refund", "charge", "charge"])
    })
  )
})
