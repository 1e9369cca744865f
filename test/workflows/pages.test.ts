/** Tests the parents, signals, steps and executions that lie beyond the first page of a read. */
import { assert } from "@effect/vitest"
import { Array, Effect, Exit, Option } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { DurableDeferred } from "effect/workflow"
import { computeExecutionId } from "../../src/internal/workflows/storage/executionKeys.ts"
import * as Layout from "../../src/internal/workflows/storage/layout.ts"
import { linkChild, PAGE_ROWS, suspend } from "../../src/internal/workflows/storage/stateMachine.ts"
import { clearing } from "../support/commits.ts"
import { backgroundStep } from "../support/races.ts"
import { until } from "../support/until.ts"
import { atOnce } from "../support/within.ts"
import { atFirst, failOnce, requeue, result, retry, startControlled, test } from "./controlled.ts"
import {
  awaitGate,
  Child,
  finish,
  Flow,
  inOrder,
  start,
  startFlow,
  storedSleep,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { type Body, countRows, define, openGate, startProcess, step, UNCACHED } from "./support.ts"

const Cart = define("Cart")
const awaitChild = Child.execute({ n: 1 })
const startChild = Child.execute({ n: 1 }, { discard: true })
const child = Child.toLayer(() => Effect.succeed("parcel"))
const addressOf = (workflow: string, n = 1) => ({ workflow, id: computeExecutionId(workflow, String(n)) })

/** Gives the child a page of the links that expired parents leave. They lie between the links of `Cart` and of `Flow`. */
const addExpiredParents = backgroundStep((tx) =>
  Effect.sync(() => {
    for (let n = 0; n < PAGE_ROWS; n++) {
      tx.set(Layout.keyOf(tx, addressOf("Child"), "parent", ["Expired", String(n)]), new Uint8Array())
    }
  })
)

/** Leaves `Flow` waiting for the child, behind a page of other parents and without a worker. */
const joinLate = Effect.flatMap(
  startFlow(awaitChild),
  (worker) => Effect.all([start(), untilStatus("suspended"), worker.stop, addExpiredParents])
)

const lateResult = Effect.andThen(startFlow(awaitChild), result)

test("a child wakes a parent on its second page, and expires only after that parent has its result", function*() {
  yield* Effect.all([joinLate, startProcess(child, { retention: 100 }), awaitChild, Effect.sleep("15 seconds")])
  assert.isBelow(yield* countRows, PAGE_ROWS, "the links of the expired parents are removed")
  assert.strictEqual(yield* lateResult, "parcel")
  yield* until(Child.poll(addressOf("Child").id), Option.isNone)
})

test("a child is not removed while a parent on its second page waits for it", function*() {
  yield* Effect.all([joinLate, startProcess(child), awaitChild])
  assert.propertyVal(yield* Effect.flip(Tenant.transact(DgenWorkflow.removeTx(Child, "1"))), "reason", "parent")
  assert.propertyVal(yield* Effect.flip(Tenant.transact(Admin.workflows.remove("Child", "1"))), "reason", "parent")
})

test("neither the failure nor the removal of its owner takes a child from a parent on its second page", function*() {
  yield* startProcess(Cart.toLayer(() => inOrder(startChild, awaitGate, Effect.fail("declined"))))
  yield* Effect.all([Cart.execute({ n: 1 }, { discard: true }), untilStatus("suspended", 1, Cart), joinLate])
  yield* Effect.all([openGate(Cart, 1), untilStatus("failed", 1, Cart), startProcess(child), awaitChild])
  yield* Tenant.transact(DgenWorkflow.removeTx(Cart, "1"))
  assert.strictEqual(yield* lateResult, "parcel")
})

test("a new worker continues an execution that did not fit, behind a page of those that have lost their runs", function*() {
  const addStopped = (numbers: Array<number>, kind: "lostRuns" | "mismatch") =>
    backgroundStep(Effect.fnUntraced(function*(tx) {
      for (const n of numbers) {
        const address = { workflow: "Flow", id: (yield* DgenWorkflow.startTx(Flow, { n })).executionId }
        const state = (yield* Layout.readState(tx, address))!
        const stop = { status: "stopped", problem: { kind, message: "" }, waits: [], wakeAt: Infinity } as const
        yield* suspend(tx, address, state, { ...stop, revision: state.revision })
      }
    }))
  yield* addStopped(Array.range(2, PAGE_ROWS + 1), "lostRuns")
  yield* Effect.delay(addStopped([1], "mismatch"), 1)
  const { counts } = yield* startFlow(Effect.succeed("done"))
  assert.deepStrictEqual([yield* result, counts.runs], ["done", 1])
})

test("an approval behind 200 other signals wins against a deadline that has passed since", function*() {
  const worker = yield* startControlled(Flow.toLayer(() => Effect.race(awaitGate, storedSleep("late", "2 seconds"))))
  const others = Effect.forEach(
    Array.range(1, 200),
    (n) => DgenWorkflow.completeTx(DurableDeferred.make(`${n}`), { workflow: Flow, key: "1", exit: Exit.void })
  )
  yield* Effect.all([start(), untilWaiting("gate")])
  yield* worker.whileAsleep(Effect.all([Tenant.transact(others), openGate(Flow, 1), Effect.sleep("3 seconds")]))
  assert.strictEqual(yield* result, "open")
})

test("a retry that discards more than a page is completed after a crash, and only once", function*() {
  const log: Array<string> = []
  const patches = Effect.forEach(Array.range(1, PAGE_ROWS), (n) => DgenWorkflow.patched(`${n}`))
  const body = inOrder(step(log, "quote"), atFirst(Effect.andThen(patches, Effect.fail("wrong")), awaitGate as Body))
  const old = yield* startControlled(Flow.toLayer(() => body))
  const crash = yield* Effect.andThen(Effect.flip(result), old.holdDurability(clearing("patch")))
  yield* Effect.andThen(retry({ from: "quote" }), crash.reached)
  yield* old.whileAsleep(Effect.all([requeue, startFlow(body, UNCACHED), untilWaiting("gate"), finish()]))
  assert.deepStrictEqual(log, ["quote", "quote"])
})

test("the run that completes a retry of more than a page does not replay what it has discarded", function*() {
  const log: Array<string> = []
  const patches = Effect.forEach(Array.range(1, PAGE_ROWS), (n) => DgenWorkflow.patched(`${n}`))
  yield* startFlow(inOrder(step(log, "quote"), Effect.andThen(patches, step(log, "charge", failOnce()))))
  yield* Effect.all([Effect.flip(result), retry({ from: "quote" }), atOnce(result)])
  assert.deepStrictEqual(log, ["quote", "charge", "quote", "charge"])
})

test("an execution continues after a crash between the commit of a patch and the next page of its writes", function*() {
  const patches = Effect.forEach(Array.range(1, 500), (n) => DgenWorkflow.patched(`${n}`))
  const body = Effect.tap(awaitGate, patches)
  const old = yield* startControlled(Flow.toLayer(() => body))
  const crash = yield* old.holdDurability("patch")
  yield* Effect.all([start(), untilWaiting("gate"), openGate(Flow, 1), crash.reached])
  yield* old.whileAsleep(Effect.all([requeue, startFlow(body), atOnce(result)]))
})

test("the removal of expired executions moves on from a child with a full page of unfinished parents", function*() {
  yield* Effect.all([startProcess(child, { retention: "1 second" }), awaitChild, Child.execute({ n: 2 })])
  yield* backgroundStep(Effect.fnUntraced(function*(tx) {
    for (let n = 0; n < PAGE_ROWS; n++) {
      yield* DgenWorkflow.startTx(Flow, { n })
      linkChild(tx, addressOf("Flow", n), addressOf("Child"))
    }
  }))
  yield* until(Child.poll(addressOf("Child", 2).id), Option.isNone)
  assert.isTrue(Option.isSome(yield* Child.poll(addressOf("Child").id)))
})
