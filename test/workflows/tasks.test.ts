/** Tests activities that are cancelled, repeated or overtaken while they run or commit. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { atFirst, result, runUntilCrash, startControlled, test } from "./controlled.ts"
import { awaitGate, finish, Flow, note, start, untilWaiting } from "./observe.ts"
import { type Body, increment, readCounter, step, UNCACHED } from "./support.ts"

const startWorker = (body: Body) => startControlled(Flow.toLayer(() => body), UNCACHED)

/** A transactional activity that returns the new number of payments. */
const payment = DgenWorkflow.activityTx({ name: "pay", success: Schema.Int, execute: increment("paid") })

const pay = Effect.map(payment, String)

const readPaid = Tenant.transact(readCounter("paid"))

const charge = (execute: Effect.Effect<string>) => Activity.make({ name: "charge", success: Schema.String, execute })

test("an activityTx that has committed as it was cancelled does not pay again when it is repeated", function*() {
  const worker = yield* startWorker(step([], "order", Effect.andThen(Effect.timeoutOption(pay, 100), pay)))
  const held = yield* worker.holdDurability("paid")
  yield* Effect.all([worker.run(start()), held.reached, Effect.sleep(200), held.release, result])
  assert.strictEqual(yield* readPaid, 1)
})

test("an execution ends only after the finalizers of its cancelled activity", function*() {
  const log: Array<string> = []
  const unlock = Effect.delay(note(log, "unlocked"), 100)
  yield* startWorker(Effect.as(Effect.timeoutOption(charge(Effect.ensuring(Effect.never, unlock)), 100), "late"))
  assert.deepStrictEqual([yield* result, log], ["late", ["unlocked"]])
})

test("the next activity begins only after the finalizers of a cancelled one", function*() {
  const log: Array<string> = []
  const unlock = Effect.delay(note(log, "unlocked"), 100)
  const attempt = Effect.timeoutOption(charge(Effect.ensuring(Effect.never, unlock)), 100)
  // The pause makes the cancellation happen long after the start of the run.
  yield* startWorker(
    Effect.all([step([], "reserve", Effect.sleep("20 seconds")), attempt]).pipe(
      Effect.andThen(step(log, "refund"))
    )
  )
  yield* result
  assert.deepStrictEqual(log, ["unlocked", "refund"])
})

test("an activity that ends although it was cancelled leaves no result for the next call of its name", function*() {
  const late = Effect.uninterruptible(Effect.delay(Effect.succeed("late receipt"), 200))
  const attempt = charge(atFirst(late, Effect.succeed("new receipt")))
  yield* startWorker(Effect.andThen(Effect.timeoutOption(attempt, 100), Effect.tap(attempt, awaitGate)))
  yield* Effect.andThen(start(), untilWaiting("gate"))
  assert.strictEqual(yield* finish(), "new receipt")
})

test("a replay keeps the winner of a race between an activityTx and a timer", function*() {
  const raced = Effect.race(pay, Effect.delay(Effect.succeed("too late"), 100))
  yield* startWorker(Effect.tap(raced, awaitGate))
  yield* Effect.all([start(), untilWaiting("gate"), Effect.sleep(200)])
  assert.deepStrictEqual([yield* finish(), yield* readPaid], ["1", 1])
})

test("an activity whose result was stored as it lost a race runs again when its name is repeated", function*() {
  const receipt = atFirst(Effect.succeed("lost receipt"), Effect.succeed("new receipt"))
  const raced = Effect.race(step([], "winner"), charge(receipt))
  yield* startWorker(Effect.tap(Effect.zipWith(raced, charge(receipt), (a, b) => `${a}, ${b}`), awaitGate))
  yield* Effect.andThen(start(), untilWaiting("gate"))
  assert.strictEqual(yield* finish(), "winner, new receipt")
})

test("a replay passes an activity that has run an activityTx", function*() {
  yield* startWorker(Effect.tap(step([], "order", pay), awaitGate))
  yield* Effect.andThen(start(), untilWaiting("gate"))
  assert.deepStrictEqual([yield* finish(), yield* readPaid], ["order", 1])
})

test("an activity that crashes after the execute of an activityTx runs again, and pays once", function*() {
  const order = (next: Effect.Effect<void>) => step([], "order", Effect.scoped(Effect.andThen(payment.execute, next)))
  yield* Effect.andThen(start(), runUntilCrash(order))
  yield* startWorker(order(Effect.void))
  assert.deepStrictEqual([yield* result, yield* readPaid], ["order", 1])
})
