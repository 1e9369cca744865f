/** Tests what a retry or a resume keeps of the clocks, the elements of queues and the keys of an execution. */
import { assert } from "@effect/vitest"
import { Array, Effect, Latch, Layer, Schema } from "effect"
import { Admin, DgenPersistence, DgenWorkflow, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableClock, DurableDeferred, DurableQueue, Workflow, WorkflowEngine } from "effect/workflow"
import { CHUNK_BYTES } from "../../src/internal/store/transaction/chunks.ts"
import { untilTrue } from "../support/until.ts"
import { atOnce } from "../support/within.ts"
import { atFirst, failOnce, result, resume, retry, runUntilCrash, startControlled, test } from "./controlled.ts"
import {
  awaitGate,
  concurrently,
  detailOf,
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

test("a retry from a compensation that was given up runs only that compensation again", function*() {
  const log: Array<string> = []
  const refund = Effect.asVoid(Effect.orDie(step(log, "refund", failOnce())))
  const charge = Flow.withCompensation(step(log, "charge"), () => refund)
  yield* startFlow(inOrder(charge, undoable(log, "pack"), Effect.fail("declined")))
  const giveUp = Tenant.transact(Admin.workflows.interrupt("Flow", "1", { unsafe: true }))
  yield* Effect.all([start(), untilStatus("stopped"), giveUp, Effect.exit(result)])
  yield* Effect.all([retry({ from: "refund", undone: [] })])
  assert.strictEqual(yield* Effect.flip(result), "declined")
  assert.deepStrictEqual(log, ["charge", "pack", "undo pack", "refund", "refund"])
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

for (const ending of ["failed", "suspended"] as const) {
  test(`a failed refund keeps its key after a retry that is ${ending} before it refunds`, function*() {
    const refund = inOrder(DgenWorkflow.idempotencyKey("refund"), step([], "refund", Effect.fail("no answer")))
    const charge = request(
      new Set(),
      "charge",
      atFirst(Effect.void, ending === "failed" ? Effect.fail("down") : Effect.void)
    )
    const refundable = Flow.withCompensation(charge, () => Effect.ignore(refund))
    yield* startFlow(inOrder(undoable([], "reserve"), refundable, step([], "ship", failOnce()), awaitGate))
    yield* Effect.all([Effect.flip(result), retry({ from: "charge", undone: [] }), untilStatus(ending)])
    yield* Admin.workflows.stopAll("Flow", "charge")
    const { keys } = yield* retry({ from: "charge", undone: ["charge"], dryRun: true })
    assert.deepStrictEqual(keys.map(({ isChanged, name }) => [name, isChanged]), [["charge", true], ["refund", false]])
  })
}

test("a retry does not change the key of a compensation that it keeps", function*() {
  const undo = inOrder(request(new Set(), "refund"), request(new Set(), "release"))
  yield* startFlow(
    inOrder(Flow.withCompensation(step([], "charge"), () => Effect.ignore(undo)), Effect.fail("declined"))
  )
  const { keys } = yield* Effect.andThen(Effect.flip(result), retry({ from: "release", undone: ["release"] }))
  assert.deepStrictEqual(keys.map(({ isChanged, name }) => [name, isChanged]), [["refund", false], ["release", true]])
})

test("a payload stays readable when the keys that a retry changes add a chunk to it", function*() {
  const Large = Workflow.make("Flow", {
    payload: { text: Schema.String },
    error: Schema.String,
    idempotencyKey: () => "1"
  })
  const undone = Array.makeBy(100, (n) => `instalment ${n}`)
  const charge = step(
    [],
    "charge",
    Effect.andThen(Effect.forEach(undone, (name) => DgenWorkflow.idempotencyKey(name)), failOnce())
  )
  const execute = Large.execute({ text: "x".repeat(CHUNK_BYTES - 1_000) })
  yield* Effect.all([startProcess(Large.toLayer(() => Effect.asVoid(charge))), Effect.flip(execute)])
  yield* Effect.all([retry({ from: "charge", undone }), execute])
  assert.propertyVal((yield* detailOf()).payload, "_tag", "Shown")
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
