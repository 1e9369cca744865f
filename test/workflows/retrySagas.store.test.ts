/** Tests that an operator's retry cannot ship a refunded order unpaid, or charge twice (rule W15). */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { failOnce, result, retry } from "./controlled.ts"
import {
  awaitGate,
  detailOf,
  finish,
  Flow,
  inOrder,
  note,
  start,
  startFlow,
  undoable,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { type Body, startProcess, step, workflowSuite } from "./support.ts"

const Suspending = Flow.annotate(Workflow.SuspendOnFailure, true)

const soldOut = step([], "ship", Effect.fail("sold out"))

const nested = (body: Body) => step([], "order", body as Effect.Effect<string>)

/** A charge with a compensation. It adds its idempotency key to `keys`. */
const keyedCharge = (log: Array<string>, keys: Set<string>): Body =>
  Flow.withCompensation(
    step(log, "charge", Effect.map(DgenWorkflow.idempotencyKey("charge"), (key) => keys.add(key))),
    () => Effect.asVoid(note(log, "refund"))
  )

const interrupt = (unsafe = false) => Tenant.transact(Admin.workflows.interrupt("Flow", "1", { unsafe }))

/** Asserts that no option lets `retry` or `retryAll` change the execution. Returns the message of the refusal. */
const assertRefused = Effect.fnUntraced(function*(reason: Admin.OperationRefused["reason"], from: string, stopped = false) {
  const before = yield* detailOf()
  const { message } = yield* Effect.flip(retry({ from }))
  for (const options of [{ from }, { from, force: true }, { from, force: true, dryRun: true }]) {
    assert.deepInclude(yield* Effect.flip(retry(options)), { _tag: "OperationRefused", reason })
    if (before.status === "stopped" && !stopped) continue
    const { refusals, retried } = yield* Admin.workflows.retryAll("Flow", { ...options, stopped })
    assert.deepStrictEqual([retried, refusals.map(({ message }) => message)], [0, [message]])
  }
  assert.deepStrictEqual(yield* detailOf(), before)
  return message
})

workflowSuite("retries after a compensation", (test) => {
  const orders: Record<string, Body> = {
    "a compensation with an activity": inOrder(undoable([], "charge"), soldOut),
    "a compensation without an activity": inOrder(
      Flow.withCompensation(step([], "charge"), () => Effect.void),
      soldOut
    ),
    "a compensation inside an activity": nested(inOrder(undoable([], "charge"), soldOut)),
    "a finalizer": inOrder(Effect.as(Workflow.addFinalizer(() => Effect.void), ""), step([], "charge"), soldOut)
  }
  for (const [kind, order] of Object.entries(orders)) {
    test(
      `after ${kind}, retry and retryAll are refused, even with force`,
      Effect.gen(function*() {
        yield* Effect.andThen(startFlow(order), Effect.flip(result))
        assert.propertyVal(yield* Effect.flip(retry()), "reason", "compensated")
        for (const from of ["charge", "ship"]) yield* assertRefused("compensated", from)
      })
    )
  }

  test(
    "the refusal says that the execution is over, and following its advice charges the refunded order again",
    Effect.gen(function*() {
      const keys = new Set<string>()
      const charge = keyedCharge([], keys)
      yield* Effect.andThen(startFlow(inOrder(charge, step([], "ship", failOnce()))), Effect.flip(result))
      const { message } = yield* Effect.flip(retry())
      assert.match(
        message,
        /is over.*whatever was not undone can happen twice.*removeTx.*from outside.*SuspendOnFailure/
      )
      yield* Tenant.transact(DgenWorkflow.removeTx(Flow, "1"))
      assert.deepStrictEqual([yield* result, keys.size], ["ship", 2])
    })
  )

  test(
    "an execution whose compensation was given up is refused",
    Effect.gen(function*() {
      yield* startFlow(inOrder(Flow.withCompensation(step([], "charge"), () => Effect.die("bug")), soldOut))
      yield* Effect.all([start(), untilStatus("stopped"), interrupt(true), untilStatus("failed")])
      yield* assertRefused("compensated", "charge")
    })
  )

  test(
    "a stopped execution whose activity has compensated an attempt is refused, but can go on",
    Effect.gen(function*() {
      const log: Array<string> = []
      const order = Activity.retry(
        nested(inOrder(
          Flow.withCompensation(note(log, "charge"), () => Effect.asVoid(note(log, "refund"))),
          Effect.as(failOnce(), "")
        )),
        { times: 1 }
      )
      yield* startFlow(inOrder(order, awaitGate))
      yield* Effect.all([start(), untilWaiting("gate"), Admin.workflows.stopAll("Flow", "order")])
      assert.match(yield* assertRefused("compensated", "order", true), /workflows resume.*workflows interrupt/)
      yield* Effect.andThen(Admin.workflows.retryAll("Flow", { stopped: true }), finish())
      assert.deepStrictEqual(log, ["charge", "refund", "charge"])
    })
  )

  test(
    "a retry under SuspendOnFailure changes no key, and compensates nothing",
    Effect.gen(function*() {
      const [log, keys] = [[] as Array<string>, new Set<string>()]
      const charge = keyedCharge(log, keys)
      const order = inOrder(charge, step([], "ship", failOnce()))
      yield* startProcess(Suspending.toLayer(() => order))
      yield* Effect.all([start(), untilStatus("stopped"), retry({ from: "charge" }), result])
      assert.deepStrictEqual([log, keys.size], [["charge", "charge"], 1])
    })
  )
})
