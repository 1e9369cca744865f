/** Tests what a retry or a resume keeps of the clocks and the elements of queues of an execution. */
import { assert } from "@effect/vitest"
import { Effect, Latch, Layer, Schema } from "effect"
import { Admin, DgenPersistence, DgenWorkflow, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableClock, DurableDeferred, DurableQueue, Workflow, WorkflowEngine } from "effect/workflow"
import { untilTrue } from "../support/until.ts"
import { atOnce } from "../support/within.ts"
import { atFirst, failOnce, result, resume, retry, startControlled, test } from "./controlled.ts"
import {
  awaitGate,
  concurrently,
  finish,
  Flow,
  inOrder,
  note,
  signal,
  start,
  startFlow,
  storedSleep,
  undoable,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { increment, openGate, startProcess, step } from "./support.ts"

const Mail = DurableQueue.make({
  name: "mail",
  payload: {},
  success: Schema.String,
  error: Schema.String,
  idempotencyKey: () => ""
})
const Queues = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)
const removeElements = Admin.jobs.removeAll(["PersistedQueue", "DurableQueue/mail"])

/** Runs a workflow that quotes, has `send` handle an element of a queue, and ships. */
const startMailing = (send: Effect.Effect<string, string>, ship: Parameters<typeof step>[2] = Effect.void) => {
  const body = step([], "quote").pipe(
    Effect.andThen(DurableQueue.process(Mail, {})),
    Effect.tap(step([], "ship", ship))
  )
  return startProcess(
    Layer.provide(Layer.merge(Flow.toLayer(() => body), DurableQueue.worker(Mail, () => send)), Queues)
  )
}

for (const from of ["quote", undefined]) {
  test(`a retry from ${from ?? "the failed step"} processes a failed element of a queue again`, function*() {
    yield* Effect.all([startMailing(Effect.as(failOnce(), "sent")), Effect.flip(result), retry({ from })])
    assert.strictEqual(yield* result, "sent")
  })
}

test("a retry from an earlier step keeps the result of an element of a queue", function*() {
  const log: Array<string> = []
  yield* Effect.all([startMailing(note(log, "sent"), failOnce()), Effect.flip(result)])
  yield* retry({ from: "quote" })
  assert.deepStrictEqual([yield* result, log], ["sent", ["sent"]])
})

test("a retry keeps a clock that was set from outside", function*() {
  const clock = DurableClock.make({ name: "alarm", duration: 100 })
  yield* startFlow(Effect.tap(step([], "charge", failOnce()), DurableDeferred.await(clock.deferred)))
  yield* (yield* WorkflowEngine.WorkflowEngine).scheduleClock(Flow, { executionId: yield* start(), clock })
  yield* Effect.all([Effect.flip(result), retry()])
  assert.strictEqual(yield* result, "charge")
})

test("a retry needs force to repeat a transaction that has committed in its second attempt", function*() {
  const execute = Effect.andThen(failOnce(), Effect.asVoid(increment("paid")))
  const pay = Activity.retry(DgenWorkflow.activityTx({ name: "pay", error: Schema.String, execute }), { times: 1 })
  yield* startFlow(inOrder(step([], "quote"), Effect.andThen(pay, Effect.fail("declined"))))
  yield* Effect.flip(result)
  const { refusals } = yield* Admin.workflows.retryAll("Flow", { from: "quote" })
  assert.include(refusals[0]!.message, "would write a second time")
})

test("under SuspendOnFailure, a retry does not go back to a timeout that the function has handled", function*() {
  const log: Array<string> = []
  const quote = Effect.orElseSucceed(Effect.timeout(step(log, "quote", Effect.never), 100), () => "list price")
  const body = Effect.tap(inOrder(quote, step(log, "charge")), failOnce())
  yield* startProcess(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => body))
  yield* Effect.all([start(), untilStatus("stopped"), retry(), result])
  assert.deepStrictEqual(log, ["quote", "charge"])
})

test("a retry does not repeat a named sleep that has ended before its step", function*() {
  yield* startFlow(inOrder(storedSleep("pause", 500), step([], "charge", failOnce())))
  assert.deepStrictEqual((yield* Effect.andThen(Effect.flip(result), retry())).repeated.map(({ name }) => name), [
    "charge"
  ])
  assert.strictEqual(yield* atOnce(result), "charge")
})

test("a retry lists an activity that it repeats, although a cancelled call of it precedes its step", function*() {
  const charge = step([], "charge", atFirst(Effect.never, Effect.void))
  yield* startFlow(
    Effect.andThen(Effect.timeoutOption(charge, 100), inOrder(step([], "quote"), charge, Effect.fail("wrong")))
  )
  const { kept, repeated } = yield* Effect.andThen(Effect.flip(result), retry({ from: "quote", dryRun: true }))
  assert.deepStrictEqual([kept, repeated.map(({ name }) => name)], [[], ["quote", "charge"]])
})

test("a resume does not offer an element that has a result again, although its job is gone", function*() {
  const log: Array<string> = []
  yield* Effect.all([startMailing(note(log, "sent"), awaitGate), start(), untilWaiting("gate"), Effect.sleep(100)])
  yield* Effect.all([removeElements, resume, finish(), Effect.sleep("1 second")])
  assert.deepStrictEqual(log, ["sent"])
})

const unserved = Layer.provide(Flow.toLayer(() => DurableQueue.process(Mail, {})), Queues)

test("a resume offers a removed element again although its run is cached", function*() {
  yield* Effect.all([startProcess(unserved), start(), untilStatus("suspended"), removeElements, resume])
  assert.strictEqual(yield* Effect.andThen(untilStatus("suspended"), removeElements), 1)
})

test("a resume offers a removed element again although it arrives while a run is beginning", function*() {
  const old = yield* startProcess(unserved)
  yield* Effect.all([start(), untilStatus("suspended"), old.stop, removeElements])
  const held = yield* (yield* startControlled(unserved)).hold("isResumed")
  yield* Effect.all([signal("other"), held.reached, resume, held.release, untilStatus("suspended")])
  assert.strictEqual(yield* removeElements, 1)
})

test("a retry is refused after a compensation even if no step has failed", function*() {
  yield* Effect.all([startFlow(inOrder(undoable([], "charge"), Effect.fail("declined"))), Effect.flip(result)])
  assert.propertyVal(yield* Effect.flip(retry()), "reason", "compensated")
})

for (const [name, runAgain] of [["a resume", resume], ["a retry", retry()]] as const) {
  test(`an execution that has succeeded after a defect and ${name} cannot be resumed`, function*() {
    const charge = step([], "charge", atFirst(Effect.die("bug"), Effect.void))
    yield* startProcess(Flow.annotate(Workflow.CaptureDefects, false).toLayer(() => charge))
    yield* Effect.all([Effect.exit(result), runAgain, result])
    assert.isFalse(yield* resume)
  })
}

test("a resume offers a removed element again although it arrives while an outdated run is being dropped", function*() {
  const [dropping, resumed] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
  const body = Effect.ensuring(DurableQueue.process(Mail, {}), Effect.andThen(dropping.open, resumed.await))
  const outdated = yield* startControlled(Layer.provide(Flow.toLayer(() => body), Queues))
  const wake = (name: string) => Effect.andThen(signal(name), untilStatus("suspended"))
  yield* Effect.all([start(), untilStatus("suspended")])
  yield* outdated.whileAsleep(Effect.flatMap(startProcess(unserved), ({ stop }) => Effect.andThen(wake("first"), stop)))
  yield* Effect.all([removeElements, signal("second"), dropping.await, resume, resumed.open, untilStatus("suspended")])
  assert.strictEqual(yield* removeElements, 1)
})

test("a retry processes a failed element again although code that does not fit stops the execution first", function*() {
  const old = yield* startMailing(Effect.fail("down"))
  const [, , , wrong] = yield* Effect.all([Effect.flip(result), old.stop, retry(), startFlow(awaitGate)])
  yield* Effect.all([untilStatus("stopped"), wrong.stop, startMailing(Effect.succeed("sent"))])
  assert.strictEqual(yield* result, "sent")
})

test("a retry keeps the payload of an execution that has started eagerly", function*() {
  const charge = step([], "charge", failOnce())
  yield* (yield* startControlled(Flow.toLayer(() => charge))).run(Effect.flip(result))
  assert.strictEqual(yield* Effect.andThen(retry(), result), "charge")
})

test("an element whose handler succeeds during a pause of the tenant is not processed again", function*() {
  const [log, paused] = [[] as Array<string>, Latch.makeUnsafe()]
  yield* Effect.all([
    startMailing(Effect.tap(note(log, "sent"), paused.await)),
    start(),
    untilTrue(() => log.length > 0)
  ])
  yield* Effect.andThen(Tenant.transact(Admin.tenants.pause()), Effect.delay(paused.open, "2 seconds"))
  yield* Effect.delay(Tenant.transact(Admin.tenants.resume()), "1 second")
  assert.deepStrictEqual([yield* result, log], ["sent", ["sent"]])
})

test("a retry keeps a deferred that the function has completed before the step, and awaited after it", function*() {
  const body = Effect.tap(inOrder(step([], "quote"), awaitGate), step([], "ship", failOnce()))
  yield* Effect.all([startFlow(Effect.andThen(openGate(Flow, 1), body)), Effect.flip(result), retry({ from: "quote" })])
  assert.strictEqual(yield* atOnce(result), "open")
})

test("a retry keeps a result that was stored, but that the function had not received when it failed", function*() {
  const [log, ready] = [[] as Array<string>, Latch.makeUnsafe()]
  const quote = Effect.tap(step(log, "quote", ready.await), failOnce())
  yield* startFlow(concurrently(quote, step(log, "charge", ready.await)))
  yield* Effect.all([start(), Effect.delay(ready.open, 100), Effect.flip(result), retry()])
  assert.deepStrictEqual([yield* atOnce(result), log], ["quote,charge", ["quote", "charge"]])
})
