/** Tests activities that are cancelled, repeated or overtaken while they run or commit. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { atFirst, result, startControlled, test } from "./controlled.ts"
import { awaitGate, finish, Flow, note, start, untilWaiting } from "./observe.ts"
import { type Body, increment, readCounter, step, UNCACHED } from "./support.ts"

const startWorker = (body: Body) => startControlled(Flow.toLayer(() => body), UNCACHED)

/** A transactional activity that returns the new number of payments. */
const pay = Effect.map(
  DgenWorkflow.activityTx({ name: "pay", success: Schema.Int, execute: increment("paid") }),
  String
)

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
