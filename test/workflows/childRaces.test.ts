/** Tests parents and children that change at the same time, or while the other one is finished. */
import { assert } from "@effect/vitest"
import { Effect, Latch, Layer } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { overtake } from "../support/commits.ts"
import { atFirst, failOnce, forceRemoval, requeue, result, resume, retry, startControlled, test } from "./controlled.ts"
import {
  awaitGate,
  Child,
  detailOf,
  finish,
  Flow,
  inOrder,
  start,
  startFlow,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { type Body, defectOf, define, openGate, startProcess, step, UNCACHED } from "./support.ts"

const Other = define("Other")
const awaitChild = Child.execute({ n: 1 })
const startChild = Child.execute({ n: 1 }, { discard: true })
const gatedChild = Child.toLayer(() => awaitGate)
const finishChild = Effect.andThen(openGate(Child, 1), awaitChild)

test("a parent that joins its child while that child's result is being committed is woken", function*() {
  const worker = yield* startControlled(Child.toLayer(() => Effect.succeed("parcel")))
  const held = yield* worker.hold("parcel")
  yield* Effect.all([startChild, held.reached, startFlow(awaitChild), start(), untilStatus("suspended"), held.release])
  assert.strictEqual(yield* result, "parcel")
})

test("a parent is woken by a child that ends while their link is being committed", function*() {
  yield* Effect.all([startProcess(gatedChild), startChild, untilStatus("suspended", 1, Child)])
  const held = yield* (yield* startControlled(Flow.toLayer(() => awaitChild))).hold("parent")
  yield* Effect.all([start(), held.reached, finishChild, held.release])
  assert.strictEqual(yield* result, "open")
})

test("a parent is woken if it is suspended while its child's result is being committed", function*() {
  const packed = Latch.makeUnsafe()
  const held = yield* (yield* startControlled(Child.toLayer(() => Effect.succeed("parcel")))).hold("parcel")
  yield* startFlow(inOrder(startChild, step([], "pack", packed.await), awaitChild))
  yield* Effect.all([start(), held.reached, packed.open, untilStatus("suspended"), held.release])
  assert.strictEqual(yield* result, "parcel")
})

test("a child is spared if another parent joins it while its owner's failure is interrupting it", function*() {
  const owner = yield* startControlled(Other.toLayer(() => inOrder(startChild, Effect.fail("declined"))))
  const held = yield* owner.hold("released")
  yield* Effect.all([Other.execute({ n: 1 }, { discard: true }), held.reached])
  yield* Effect.all([startFlow(awaitChild), start(), untilStatus("suspended"), held.release])
  yield* Effect.all([untilStatus("failed", 1, Other), startProcess(gatedChild), openGate(Child, 1)])
  assert.strictEqual(yield* result, "open")
})

test("a timeout that has interrupted a child also wins after a crash, although an earlier approval arrives late", function*() {
  const approval = Effect.timeoutOrElse(awaitGate, { duration: 500, orElse: () => Effect.fail("too late") })
  const order = inOrder(startChild, approval, Effect.succeed("approved"))
  const [old, approver] = [yield* startControlled(Flow.toLayer(() => order)), yield* startControlled(Layer.empty)]
  const [crash, late] = [yield* old.holdDurability("released"), yield* approver.hold("gate")]
  yield* Effect.all([start(), Effect.forkChild(approver.run(openGate(Flow, 1))), late.reached, crash.reached])
  assert.strictEqual((yield* detailOf(1, Child)).status, "interrupted")
  const replay = Effect.all([late.release, requeue, startFlow(order)])
  assert.strictEqual(yield* old.whileAsleep(Effect.andThen(replay, Effect.flip(result))), "too late")
})

/** The parent dies, loses its child to an operator, and ends with `ending` right after it has started that child again. */
const resumeWithoutChild = Effect.fnUntraced(function*(ending: Body) {
  const body = inOrder(startChild, atFirst(Effect.die("bug"), ending))
  yield* startProcess(Flow.annotate(Workflow.CaptureDefects, false).toLayer(() => body))
  yield* Effect.all([Effect.exit(result), forceRemoval("Child"), resume, Effect.exit(result)])
})

test("a resumed parent that fails interrupts the child that it has just started again", function*() {
  yield* resumeWithoutChild(Effect.fail("declined"))
  assert.strictEqual((yield* detailOf(1, Child)).status, "interrupted")
})

test("a resumed parent that succeeds protects the child that it has just started again", function*() {
  yield* resumeWithoutChild(Effect.succeed("done"))
  yield* startProcess(Other.toLayer(() => inOrder(startChild, Effect.fail("declined"))))
  yield* Effect.flip(Other.execute({ n: 1 }))
  assert.deepInclude(yield* detailOf(1, Child), { status: "running", isInterrupting: false })
})

test("a retried parent whose child was removed gets a defect, and does not wait for it", function*() {
  // The parent only joins this child, so its failure spares the child, and it has no copy of a result.
  yield* Effect.all([startChild, startFlow(inOrder(startChild, step([], "charge", failOnce()), awaitChild))])
  yield* Effect.all([Effect.flip(result), forceRemoval("Child"), retry({ force: true })])
  assert.include(yield* defectOf(result), "no longer exists")
})

test("a waiting parent learns that its child was removed, even if another execution takes the child's id", function*() {
  const old = yield* startFlow(awaitChild)
  yield* Effect.all([start(), untilStatus("suspended"), old.stop, forceRemoval("Child"), startChild])
  yield* startFlow(awaitChild)
  assert.include(yield* defectOf(result), "an operator has removed")
})

const REMOVALS: Record<string, Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
  removeTx: Tenant.transact(DgenWorkflow.removeTx(Child, "1")),
  "an operator": Tenant.transact(Admin.workflows.remove("Child", "1"))
}

for (const [remover, removal] of Object.entries(REMOVALS)) {
  test(`${remover} does not remove a finished child that a parent joins meanwhile`, function*() {
    yield* Effect.all([startProcess(gatedChild), finishChild])
    const linked = yield* (yield* startControlled(Flow.toLayer(() => awaitChild))).holdDurability("parent")
    const [refusal] = yield* overtake(Effect.flip(removal), Effect.andThen(start(), linked.reached))
    assert.propertyVal(refusal, "reason", "parent")
    assert.strictEqual(yield* Effect.andThen(linked.release, result), "open")
  })
}

test("a resumed parent gets the result of a child that its defect has spared, and that has ended since", function*() {
  const body = inOrder(startChild, step([], "charge", atFirst(Effect.die("bug"), Effect.void)), awaitChild)
  yield* startProcess(Layer.merge(gatedChild, Flow.annotate(Workflow.CaptureDefects, false).toLayer(() => body)))
  yield* Effect.all([startChild, Effect.exit(result), finishChild, resume])
  assert.strictEqual(yield* result, "open")
})

test("a retry needs no force to keep a child that has succeeded before its interrupt could apply", function*() {
  yield* startProcess(Child.toLayer(() => Effect.as(Workflow.addFinalizer(() => Effect.asVoid(awaitGate)), "parcel")))
  yield* startFlow(inOrder(startChild, step([], "charge", Effect.delay(failOnce(), 100)), awaitChild))
  yield* Effect.all([start(), untilWaiting("Child"), finishChild, Effect.flip(result), retry()])
  assert.strictEqual(yield* result, "parcel")
})

test("a parent replaces a child's failure of several chunks with its result, once both are retried", function*() {
  const [error, parcel] = ["e".repeat(300_000), "p".repeat(200_000)]
  const ending = atFirst<string, string, never>(Effect.fail(error), Effect.succeed(parcel))
  yield* Effect.all([startProcess(Child.toLayer(() => ending)), startFlow(Effect.tap(awaitChild, awaitGate), UNCACHED)])
  yield* Effect.all([Effect.flip(result), Tenant.transact(Admin.workflows.retry("Child", "1")), awaitChild, retry()])
  assert.isTrue((yield* Effect.andThen(untilWaiting("gate"), finish())) === parcel)
})

test("a parent keeps waiting for a child that has failed, was retried and is stopped before the parent runs", function*() {
  const parent = yield* startFlow(awaitChild)
  yield* Effect.all([start(), untilStatus("suspended"), parent.stop])
  const old = yield* startProcess(Child.toLayer(() => step([], "pack", Effect.fail("down"))))
  const retryChild = Tenant.transact(Admin.workflows.retry("Child", "1"))
  yield* Effect.all([Effect.flip(awaitChild), old.stop, retryChild])
  const pack = step([], "pack", failOnce())
  yield* startProcess(Child.annotate(Workflow.SuspendOnFailure, true).toLayer(() => pack))
  yield* Effect.all([untilStatus("stopped", 1, Child), startFlow(awaitChild), untilStatus("suspended"), retryChild])
  assert.strictEqual(yield* result, "pack")
})

test("a retry needs force to keep a child that has interrupted itself", function*() {
  yield* startProcess(Child.toLayer(() => Effect.interrupt))
  yield* startFlow(inOrder(startChild, step([], "charge", Effect.delay(failOnce(), 100))))
  yield* Effect.flip(result)
  assert.include((yield* Effect.flip(retry())).message, "interrupted")
})
