/** Tests what a retry or a resume keeps of the clocks, the elements of queues and the keys of an execution. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Admin, DgenPersistence, DgenWorkflow } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableClock, DurableDeferred, DurableQueue, Workflow, WorkflowEngine } from "effect/workflow"
import { atOnce } from "../support/within.ts"
import { atFirst, failOnce, result, resume, retry, runUntilCrash, startControlled, test } from "./controlled.ts"
import {
  awaitGate,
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
import { increment, startProcess, step } from "./support.ts"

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

test("a retry that discards signals keeps the result of an element of a queue", function*() {
  const log: Array<string> = []
  yield* Effect.all([startMailing(note(log, "sent"), failOnce()), Effect.flip(result)])
  assert.deepStrictEqual((yield* retry({ from: "quote", discardSignals: true })).discardedSignals, [])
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

/** An activity that adds its idempotency key to `keys`. */
const request = (keys: Set<string>, name: string, then: Effect.Effect<void, string> = Effect.void) =>
  step([], name, Effect.flatMap(DgenWorkflow.idempotencyKey(name), (key) => (keys.add(key), then)))

test("the retry of an execution that stopAll has stopped cannot keep a step whose key is undone", function*() {
  yield* startFlow(inOrder(request(new Set(), "charge"), awaitGate))
  yield* Effect.all([start(), untilWaiting("gate"), Admin.workflows.stopAll("Flow", "charge")])
  assert.include((yield* Effect.flip(retry({ undone: ["charge"] }))).message, "may have used the undone key")
})

test("after a refund, a retry must name known keys, and the next charge and refund then get new ones", function*() {
  const [charges, refunds] = [new Set<string>(), new Set<string>()]
  const charge = Flow.withCompensation(request(charges, "charge"), () => Effect.ignore(request(refunds, "refund")))
  yield* Effect.all([startFlow(inOrder(charge, step([], "ship", Effect.fail("down")))), Effect.flip(result)])
  for (const options of [{ from: "charge" }, { undone: [] }, { from: "charge", undone: ["typo"] }]) {
    assert.include((yield* Effect.flip(retry(options))).message, "undone")
  }
  for (const [undone, count] of [[[], 1], [["charge"], 2], [[], 2], [["charge"], 3]] as const) {
    yield* Effect.all([retry({ from: "charge", undone }), Effect.flip(result)])
    assert.deepStrictEqual([charges.size, refunds.size], [count, count])
  }
})

test("a key that the function derives after a lost run is stored before the next activity can crash", function*() {
  const body = (crash: Effect.Effect<never>) =>
    inOrder(step([], "quote"), DgenWorkflow.idempotencyKey("charge"), step([], "charge", crash))
  yield* Effect.all([start(), runUntilCrash(body), runUntilCrash(body), Admin.workflows.stopAll("Flow", "quote")])
  assert.deepStrictEqual((yield* retry({ dryRun: true })).keys.map(({ name }) => name), ["charge"])
})

test("a retry from a failed compensation runs only that compensation again", function*() {
  const log: Array<string> = []
  const refund = Effect.asVoid(Effect.orDie(step(log, "refund", failOnce())))
  const charge = Flow.withCompensation(step(log, "charge"), () => refund)
  yield* startFlow(inOrder(charge, undoable(log, "pack"), Effect.fail("declined")))
  yield* Effect.all([Effect.exit(result), retry({ from: "refund", undone: [] })])
  assert.strictEqual(yield* Effect.flip(result), "declined")
  assert.deepStrictEqual(log, ["charge", "pack", "undo pack", "refund", "refund"])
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

test("a changed key stays through retries that keep its step, and the key of another request never changes", function*() {
  const [charges, tips] = [new Set<string>(), new Set<string>()]
  yield* startFlow(inOrder(request(charges, "charge"), request(tips, "tip"), step([], "ship", Effect.fail("down"))))
  yield* Effect.flip(result)
  for (const options of [{ from: "charge", undone: ["charge"] }, {}, {}, { from: "charge", undone: ["charge"] }]) {
    yield* Effect.andThen(retry(options), Effect.flip(result))
  }
  assert.deepStrictEqual([charges.size, tips.size], [3, 1])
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
