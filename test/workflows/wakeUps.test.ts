/** Tests that news from another process reaches a run or a caller at once, and before the next activity begins. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Fiber, Latch, Layer, Schema } from "effect"
import { Admin, Backend, DgenWorkflow, Tenant } from "effect-dgen"
import { DurableClock, DurableDeferred, WorkflowEngine } from "effect/workflow"
import { writeJobAndResumeKey } from "../../src/internal/jobs/storage/indexes.ts"
import { load } from "../../src/internal/jobs/storage/load.ts"
import { jobScopeOf } from "../../src/internal/workflows/storage/stateMachine.ts"
import { backgroundStep } from "../support/races.ts"
import { untilTrue } from "../support/until.ts"
import { atOnce, within } from "../support/within.ts"
import { forceRemoval, interrupt, removeJob, result, resume, startControlled, test } from "./controlled.ts"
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
  untilWaiting,
  withAndWithoutCache
} from "./observe.ts"
import { defectOf, openGate, step } from "./support.ts"

/** Only watches carry the news, as between real processes. FoundationDB limits their number. */
const testRemotely: typeof test = (title, body) => {
  for (const [watches, limit] of [["unlimited", {}], ["limited", { maxWatches: 10_000 }]] as const) {
    test(`${title}, with ${watches} watches`, function*() {
      const notifier = { notify: () => {}, listen: () => () => {} }
      const backend = Layer.succeed(Backend.Backend, { ...yield* Backend.Backend, ...limit, notifier })
      const tenant = Layer.provideMerge(Tenant.layer((yield* Tenant.Tenant).path), backend)
      yield* Effect.provide(Effect.gen(body), Layer.fresh(Layer.provideMerge(DgenWorkflow.layer(), tenant)))
    })
  }
}

const CANCELLATIONS: Record<string, Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
  "an unsafe interrupt": Tenant.transact(Admin.workflows.interrupt("Flow", "1", { unsafe: true })),
  "a forced removal": forceRemoval("Flow")
}

for (const [name, cancel] of Object.entries(CANCELLATIONS)) {
  testRemotely(`${name} cancels an activity in progress without waiting for a heartbeat`, function*() {
    const log: Array<string> = []
    const ship = step(log, "ship", Effect.onInterrupt(Effect.never, () => note(log, "cancelled")))
    // With a free slot, the worker would also notice by claiming the job again.
    yield* startFlow(inOrder(step([], "quote"), ship), { concurrency: 1 })
    yield* Effect.all([start(), Effect.sleep("2 seconds"), cancel])
    yield* within(1_000, untilTrue(() => log.includes("cancelled")))
  })
}

testRemotely("a signal wins its race against an activity in progress at once", function*() {
  yield* Effect.all([startFlow(Effect.race(step([], "poll", Effect.never), awaitGate)), start(), Effect.sleep(100)])
  assert.strictEqual(yield* atOnce(finish()), "open")
})

testRemotely("an interrupt ends a sleep for which the run has kept its lease at once", function*() {
  yield* Effect.all([startFlow(storedSleep("pause", 900)), start(), Effect.sleep(100), interrupt])
  yield* atOnce(untilStatus("interrupted"))
})

testRemotely(
  "the caller of a suspended execution learns of its removal at once, and does not start it again",
  function*() {
    const caller = yield* Effect.andThen(startFlow(awaitGate), Effect.forkChild(defectOf(result)))
    yield* Effect.delay(forceRemoval("Flow"), 100)
    assert.include(yield* atOnce(Fiber.join(caller)), "no longer exists")
  }
)

testRemotely("the caller of a suspended execution gets its result at once", function*() {
  const caller = yield* Effect.andThen(startFlow(awaitGate), Effect.forkChild(result))
  yield* Effect.andThen(Effect.delay(openGate(Flow, 1), 100), untilStatus("succeeded"))
  assert.strictEqual(yield* atOnce(Fiber.join(caller)), "open")
})

test("a signal from a function wakes another execution of the same workflow", function*() {
  yield* startFlow((n) => n === 1 ? awaitGate : Effect.as(openGate(Flow, 1), "sent"))
  yield* Effect.all([start(), untilWaiting("gate"), start(2)])
  assert.strictEqual(yield* result, "open")
})

test("a clock that is set from outside wakes a cached run that already awaits it", function*() {
  const clock = DurableClock.make({ name: "alarm", duration: "2 seconds" })
  yield* startFlow(Effect.as(DurableDeferred.await(clock.deferred), "rang"))
  const [executionId] = yield* Effect.all([start(), untilStatus("suspended")])
  yield* (yield* WorkflowEngine.WorkflowEngine).scheduleClock(Flow, { executionId, clock })
  assert.strictEqual(yield* result, "rang")
})

test("a shared latch does not continue the cached run of an execution that is terminated", function*() {
  const [log, latch] = [[] as Array<string>, Latch.makeUnsafe()]
  const race = Effect.race(awaitGate, Effect.as(latch.await, ""))
  yield* startFlow(inOrder(undoable(log, "quote"), race, step(log, "ship")))
  const { interrupt, terminate } = Admin.workflows
  const end = Tenant.transact(Effect.andThen(interrupt("Flow", "1", { unsafe: true }), terminate("Flow", "1")))
  yield* Effect.all([start(), untilWaiting("gate"), end, latch.open, untilStatus("interrupted")])
  assert.deepStrictEqual(log, ["quote"])
})

withAndWithoutCache(test, "a signal does not restart an activity that follows a long sleep", (options) =>
  function*() {
    const log: Array<string> = []
    yield* startFlow(inOrder(storedSleep("pause", "2 seconds"), step(log, "charge", Effect.sleep(500))), options)
    yield* Effect.all([start(), Effect.sleep("2 seconds"), untilTrue(() => log.length > 0), signal("other"), result])
    assert.deepStrictEqual(log, ["charge"])
  })

test("an activity does not begin if the signal that cancels it arrives just after the previous step", function*() {
  const log: Array<string> = []
  const body = Effect.race(awaitGate, inOrder(step(log, "pack"), step(log, "ship")))
  const held = yield* (yield* startControlled(Flow.toLayer(() => body))).holdDurability("Success")
  yield* Effect.all([start(), held.reached, openGate(Flow, 1), held.release])
  assert.deepStrictEqual([yield* result, log], ["open", ["pack"]])
})

testRemotely(
  "an activity does not begin if an interrupt has arrived during the slow commit of the previous step",
  function*() {
    const log: Array<string> = []
    const body = inOrder(step(log, "pack"), step(log, "ship"))
    const held = yield* (yield* startControlled(Flow.toLayer(() => body))).holdDurability("Success")
    yield* Effect.all([start(), held.reached, interrupt, Effect.sleep(500), held.release, untilStatus("interrupted")])
    assert.deepStrictEqual(log, ["pack"])
  }
)

test("while an interrupt waits for the activity of one branch, another branch begins none", function*() {
  const log: Array<string> = []
  const shipping = inOrder(step(log, "pack", Effect.sleep(200)), step(log, "ship"))
  yield* startFlow(concurrently(step(log, "charge", Effect.sleep(400)), shipping))
  yield* Effect.all([start(), untilTrue(() => log.length === 2), interrupt, untilStatus("interrupted")])
  assert.deepStrictEqual(log, ["charge", "pack"])
})

test("a sleeping execution whose job was removed reports that, and a resume lets it wake", function*() {
  yield* Effect.all([startFlow(storedSleep("pause", "5 seconds")), start(), untilStatus("suspended"), removeJob])
  assert.strictEqual((yield* detailOf()).problem?.kind, "noJob")
  assert.strictEqual(yield* Effect.andThen(resume, result), "pause")
})

test("a sleeping execution does not expire although its job was wrongly finished", function*() {
  yield* startFlow(storedSleep("pause", "5 seconds"), { retention: 100 })
  const [id] = yield* Effect.all([start(), untilStatus("suspended")])
  yield* backgroundStep(Effect.fnUntraced(function*(tx) {
    const jobScope = jobScopeOf(tx, { workflow: "Flow", id })
    const job = (yield* load(jobScope, id))!
    yield* writeJobAndResumeKey(jobScope, id, job, { ...job, state: "finished", lane: "new", endedAt: tx.timeMillis })
  }))
  assert.isTrue(yield* Effect.delay(resume, "15 seconds"))
})

test("a signal with a failure wakes its execution", function*() {
  const review = DurableDeferred.make("review", { success: Schema.String, error: Schema.String })
  const token = yield* DurableDeferred.tokenFromPayload(review, { workflow: Flow, payload: { n: 1 } })
  yield* Effect.all([startFlow(DurableDeferred.await(review)), start(), untilWaiting("review")])
  yield* DurableDeferred.fail(review, { token, error: "rejected" })
  assert.strictEqual(yield* Effect.flip(result), "rejected")
})

test("a waiting caller is interrupted when its engine closes", function*() {
  const call = Effect.tap(Effect.forkDetach(result), Effect.sleep(100))
  const caller = yield* Effect.provide(call, Layer.fresh(DgenWorkflow.layer()))
  assert.isTrue(Exit.hasInterrupts(yield* atOnce(Fiber.await(caller))))
})

test("an activity that a pause of the tenant has held back begins while another is still in progress", function*() {
  const shipping = inOrder(step([], "pack", Effect.sleep("2 seconds")), step([], "ship"))
  yield* Effect.all([startFlow(Effect.race(step([], "poll", Effect.never), shipping)), start(), Effect.sleep(100)])
  yield* Tenant.transact(Admin.tenants.pause())
  yield* Effect.delay(Tenant.transact(Admin.tenants.resume()), "3 seconds")
  yield* within(2_000, untilStatus("succeeded"))
})
