/** Tests the report of a step whose name an execution uses twice. */
import { assert, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Schedule } from "effect"
import { DgenWorkflow, Jobs } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { Activity, DurableClock, Workflow } from "effect/workflow"
import { captureLogs } from "../server/support.ts"
import { awaitGate, Child, concurrently, Flow, inOrder, storedSleep } from "./observe.ts"
import { type Body, defectOf, openGate, step, UNCACHED } from "./support.ts"

/** Runs an execution to its end, with a replay after every suspension. */
const execute = (body: Body, { strict = true, workflow = Flow } = {}) =>
  Effect.forkChild(Flow.execute({ n: 1 })).pipe(
    Effect.tap(TestClock.adjust("1 minute")),
    Effect.flatMap(Fiber.join),
    Effect.provide(
      Layer.merge(workflow.toLayer(() => body), Child.toLayer(() => charge)).pipe(
        Layer.provideMerge(DgenWorkflow.layer(UNCACHED)),
        Layer.provideMerge(DgenTest.layer({ strict }))
      )
    )
  )

const charge = step([], "charge")
const declined = step([], "charge", Effect.fail("declined"))
const suspension = Effect.as(Effect.sleep("5 seconds"), "")
const twice = <R>(part: Effect.Effect<unknown, string, R>) => Effect.as(Effect.andThen(part, part), "")

const undo = () => Effect.asVoid(Effect.orDie(charge))
const book = (name: string) => DgenWorkflow.compensable(step([], name), { compensate: undo })

/** An effect that is `first` in its first run, and then succeeds. */
const onlyOnce = (first: Effect.Effect<unknown, string>) => {
  let runs = 0
  return Effect.suspend(() => ++runs === 1 ? first : Effect.void)
}

const mistakes: Record<string, Body> = {
  "an activity in a loop": twice(charge),
  "an activity after a replay": inOrder(charge, suspension, charge),
  "concurrent activities": concurrently(charge, charge),
  "a retried activity in a loop": twice(Activity.retry(charge, { times: 2 })),
  "an activity whose defects are caught": twice(Effect.exit(charge)),
  "a transaction": twice(DgenWorkflow.activityTx({ name: "charge", execute: Effect.void })),
  "a short sleep": twice(DurableClock.sleep({ name: "charge", duration: "5 seconds" })),
  "a long sleep": twice(storedSleep("charge", "5 seconds")),
  "a loop inside an activity": step([], "year", twice(charge)),
  "a short sleep inside an activity": step([], "year", twice(DurableClock.sleep({ name: "charge", duration: 5 }))),
  "a long sleep inside an activity": step([], "year", twice(storedSleep("charge", "5 seconds"))),
  "the nested steps of two activities": inOrder(step([], "May", charge), suspension, step([], "June", charge)),
  "the nested steps of concurrent activities": concurrently(step([], "May", charge), step([], "June", charge)),
  "a nested step and a later activity": inOrder(step([], "May", charge), charge),
  "an activity and a later nested step": inOrder(charge, step([], "June", charge))
}

const REUSE = /workflow "?Flow.*"charge" is (called|used) again/

for (const [place, body] of Object.entries(mistakes)) {
  it.effect(`one name for ${place} is a defect in strict mode, and otherwise a warning`, () =>
    Effect.gen(function*() {
      assert.match(yield* defectOf(execute(body)), REUSE)
      const logs = captureLogs()
      yield* Effect.provide(Effect.ignore(execute(body, { strict: false })), logs.layer)
      assert.match(logs.lines.join("\n"), REUSE)
    }))
}

const inCompensations: Record<string, Body> = {
  "two compensations": inOrder(book("car"), book("hotel"), Effect.fail("no")),
  "an activity and its compensation": inOrder(book("charge"), Effect.fail("no"))
}

// Otherwise it stops the execution, which `failedCompensations.store.test.ts` tests.
for (const [place, body] of Object.entries(inCompensations)) {
  it.effect(`one name for ${place} is a defect in strict mode`, () =>
    Effect.map(defectOf(execute(body)), (message) => assert.match(message, REUSE)))
}

it.effect("an endless Effect.retry around an activity is a defect that advises Activity.retry under the same name", () =>
  Effect.map(
    defectOf(execute(Effect.retry(declined, {}))),
    (message) => assert.include(message, "keep its name and use Activity.retry")
  ))

it.effect("a reused name is a defect in strict mode even under SuspendOnFailure", () =>
  Effect.map(
    defectOf(execute(twice(charge), { workflow: Flow.annotate(Workflow.SuspendOnFailure, true) })),
    (message) => assert.match(message, REUSE)
  ))

const retry = { schedule: Schedule.spaced("5 seconds"), times: 2 }
const failOnce = () => onlyOnce(Effect.fail("down"))
const timesOutOnce = () =>
  Effect.orDie(Effect.retry(Effect.timeout(step([], "charge", onlyOnce(Effect.never)), "2 seconds"), { times: 1 }))

const repetitions: Record<string, Body> = {
  "the attempts of Activity.retry": Activity.retry(step([], "charge", failOnce()), retry),
  "the attempts of compensable": DgenWorkflow.compensable(step([], "car", failOnce()), { retry, compensate: undo }),
  "Activity.retry around two activities": Activity.retry(inOrder(charge, step([], "ship", failOnce())), { times: 1 }),
  "an activity that runs again after a timeout": timesOutOnce(),
  "a nested activity that runs again after a timeout": step([], "May", timesOutOnce()),
  "one deadline in two races": twice(Effect.race(suspension, storedSleep("deadline", "1 day"))),
  "unnamed sleeps": twice(suspension),
  "a second wait for a signal": Effect.andThen(openGate(Flow, 1), twice(awaitGate)),
  "a second wait for a child that has a step of the same name": inOrder(charge, twice(Child.execute({ n: 1 }))),
  "the nested steps of a suspended activity": step([], "May", Effect.andThen(charge, storedSleep("wait", "5 seconds"))),
  "the nested steps of a retried activity": Activity.retry(
    step([], "May", Effect.andThen(Activity.retry(charge, retry), failOnce())),
    retry
  ),
  "the nested steps of an activity that obeys RetryAfter": step(
    [],
    "May",
    Effect.andThen(charge, onlyOnce(Effect.die(new Jobs.RetryAfter({ delay: 1 }))))
  )
}

for (const [repetition, body] of Object.entries(repetitions)) {
  it.effect(`strict mode accepts ${repetition}, also in a replay`, () =>
    Effect.map(execute(inOrder(body, suspension, step([], "end"))), (result) => assert.strictEqual(result, "end")))
}
