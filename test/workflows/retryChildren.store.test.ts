/** Tests the retries that keep a child, or other work that the discarded steps have started. */
import { assert } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Admin, DgenPersistence, DgenWorkflow, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { DurableQueue } from "effect/workflow"
import type { RetryOptions } from "../../src/internal/tools/admin/workflows/retry.ts"
import { formatPlan } from "../../src/internal/tools/admin/workflows/retryPlan.ts"
import { untilTrue } from "../support/until.ts"
import { Child, Flow, inOrder, note, start, untilStatus } from "./observe.ts"
import { type Body, increment, startProcess, step, workflowSuite } from "./support.ts"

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
const failOrder = Effect.fnUntraced(function*(pay: Body, charge: "unfinished" | "paid") {
  const log: Array<string> = []
  let shipments = 0
  const charged = Effect.orDie(untilTrue(() => charge === "unfinished" || log.includes("charge")))
  const order = inOrder(
    pay,
    step([], "ship", Effect.andThen(charged, () => shipments++ === 0 ? Effect.fail("down") : Effect.void))
  )
  const workers = Layer.mergeAll(
    Child.toLayer(() => step(log, "charge")),
    DurableQueue.worker(Charges, () => Effect.asVoid(note(log, "charge")))
  )
  const layers = Layer.merge(Flow.toLayer(() => order), charge === "unfinished" ? Layer.empty : workers)
  yield* startProcess(Layer.provide(layers, Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)))
  yield* Effect.flip(execute)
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
    ["a discarded child", inOrder(reserve, discarded), "reserve", "Child"],
    ["a child of an activity", step([], "pay", discarded), "pay", "Child"],
    ["a detached execution", inOrder(reserve, detached), "reserve", "Child"],
    ["a detached execution of an activity", step([], "pay", detached), "pay", "Child"],
    ["a queue's element", inOrder(reserve, briefly(element)), "reserve", QUEUE],
    ["an element of an activity", step([], "pay", briefly(element)), "pay", QUEUE]
  ] as const
  for (const [place, pay, from, name] of cases) {
    test(
      `a retry needs force to keep the unfinished charge of ${place}`,
      Effect.andThen(failOrder(pay, "unfinished"), assertNeedsForce({ from, accept: ["ship"] }, name))
    )
  }

  const accepted = [
    ["paid", "later work that has finished", inOrder(reserve, discarded, element)],
    ["unfinished", "a detached execution of an earlier activity", inOrder(step([], "pay", detached), reserve)],
    ["paid", "earlier work", inOrder(child, element, reserve)],
    ["paid", "a child of an earlier activity", inOrder(step([], "pay", child), reserve)]
  ] as const
  for (const [charge, work, pay] of accepted) {
    test(
      `a retry needs no force to keep ${work}`,
      Effect.gen(function*() {
        yield* failOrder(pay, charge)
        if (charge === "paid") yield* untilStatus("succeeded", 1, Child)
        yield* retry({ from: "reserve" })
        assert.strictEqual(yield* execute, "ship")
      })
    )
  }

  test(
    "one refusal lists all that force overrides",
    Effect.gen(function*() {
      const book = Effect.as(DgenWorkflow.activityTx({ name: "book", execute: Effect.asVoid(increment("a")) }), "")
      yield* failOrder(inOrder(reserve, book, discarded, briefly(element)), "unfinished")
      const { refusals } = yield* Admin.workflows.retryAll("Flow", { from: "reserve" })
      for (const part of [`"book"`, `"Child"`, QUEUE]) assert.include(refusals[0]!.message, part)
    })
  )
})
