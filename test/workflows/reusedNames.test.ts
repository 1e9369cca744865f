/** Tests the report of a step whose name an execution uses twice. */
import { assert, it } from "@effect/vitest"
import { type Duration, Effect, Fiber, Layer, Schedule } from "effect"
import { Admin, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { Activity, DurableClock, Workflow } from "effect/workflow"
import { openLayer } from "../jobs/support.ts"
import {
  awaitGate,
  Child,
  concurrently,
  detailOf,
  Flow,
  inOrder,
  note,
  request,
  storedSleep,
  undoable
} from "./observe.ts"
import { type Body, checkWorkflows, defectOf, openGate, step, UNCACHED } from "./support.ts"

/** Runs an execution to its end, with a replay after every suspension. */
const execute = (body: Body, { workflow = Flow } = {}) =>
  Effect.forkChild(Flow.execute({ n: 1 })).pipe(
    Effect.tap(TestClock.adjust("1 minute")),
    Effect.flatMap(Fiber.join),
    Effect.provide(
      Layer.merge(workflow.toLayer(() => body), Child.toLayer(() => charge)).pipe(
        Layer.provideMerge(DgenWorkflow.layer(UNCACHED)),
        Layer.provideMerge(DgenTest.layer())
      )
    )
  )

const charge = step([], "charge")
const declined = step([], "charge", Effect.fail("declined"))
const suspension = Effect.as(Effect.sleep("5 seconds"), "")
const twice = <R>(part: Effect.Effect<unknown, string, R>) => Effect.as(Effect.andThen(part, part), "")

const undo = () => Effect.asVoid(Effect.orDie(charge))
const book = (name: string) => Flow.withCompensation(step([], name), undo)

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
  "an activity and a later nested step": inOrder(charge, step([], "June", charge)),
  "a request in a loop": twice(request([], "charge")),
  "another try after a refusal": Effect.catch(
    request([], "charge", { send: Effect.fail("refused") }),
    () => request([], "charge")
  ),
  "an activity and a later request": inOrder(charge, request([], "charge")),
  "a request and a later activity": inOrder(request([], "charge"), charge),
  "an activity in an uninterruptible region": Effect.uninterruptible(twice(charge)),
  "an activity whose clean-up has a reused name too": Effect.ensuring(twice(charge), Effect.ignore(charge))
}

const REUSE = /workflow "?Flow.*"charge" is (called|used|sent) again/

const Lenient = Layer.provideMerge(DgenWorkflow.layer(), DgenTest.layer({ strict: false }))

const deploy = (body: Body) =>
  openLayer(Layer.provide(Flow.toLayer(() => body), Layer.fresh(DgenWorkflow.layer(UNCACHED))))

const detailAfterAMinute = Effect.andThen(TestClock.adjust("1 minute"), detailOf())

for (const [place, body] of Object.entries(mistakes)) {
  it.effect(`one name for ${place} is a defect in strict mode`, () =>
    Effect.map(defectOf(execute(body)), (message) => assert.match(message, REUSE)))

  it.effect(`one name for ${place} stops the execution, which an ordinary interrupt compensates`, () =>
    Effect.gen(function*() {
      const log: Array<string> = []
      // The compensation waits, so that a replay passes the reused name again.
      const slow = Flow.withCompensation(Effect.succeed(""), () => Effect.ignore(suspension))
      yield* deploy(inOrder(request(log, "stock"), slow, body, step(log, "ship")))
      const id = yield* Flow.execute({ n: 1 }, { discard: true })
      const { problem, status } = yield* detailAfterAMinute
      assert.strictEqual(status, "stopped")
      assert.match(problem!.message, REUSE)
      yield* Tenant.transact(Admin.workflows.interrupt("Flow", id))
      assert.strictEqual((yield* detailAfterAMinute).status, "interrupted")
      assert.deepStrictEqual(log, ["stock", "undo stock"])
    }).pipe(Effect.provide(Lenient)))
}

it.effect("a reused name stops the execution in its first run, until a deploy gives the second call its own name", () =>
  Effect.gen(function*() {
    const log: Array<string> = []
    const order = (second: string) => inOrder(note(log, "run"), step(log, "debit"), step(log, second))
    // A worker that starts runs the stopped executions again, so the execution begins after that.
    const stop = yield* Effect.tap(deploy(order("debit")), DgenTest.awaitIdle())
    yield* Effect.andThen(Flow.execute({ n: 1 }, { discard: true }), DgenTest.awaitIdle())
    assert.deepStrictEqual([(yield* detailOf()).status, log], ["stopped", ["run", "debit"]])
    assert.match((yield* checkWorkflows(Flow.toLayer(() => order("debit")))).join(), /"debit" is called again/)
    yield* Effect.andThen(stop, deploy(order("second debit")))
    assert.strictEqual(yield* Flow.execute({ n: 1 }), "second debit")
    assert.deepStrictEqual(log.filter((line) => line !== "run"), ["debit", "second debit"])
  }).pipe(Effect.provide(Lenient)))

const slowWork: Record<string, (log: Array<string>) => Body> = {
  "a request": (log) => request(log, "pay", { send: Effect.sleep("2 seconds") }),
  "an activity": (log) => undoable(log, "pay", Effect.sleep("2 seconds"))
}

/** Each of these stops the execution while `work` is in progress. */
const stops: Record<string, (work: Body) => Body> = {
  "a reused name": (work) => concurrently(work, twice(charge)),
  "a result that cannot be stored": (work) =>
    inOrder(Effect.as(Effect.forkDetach(work), ""), charge, Effect.succeed(5 as never))
}

for (const [reason, stopDuring] of Object.entries(stops)) {
  for (const [kind, makeWork] of Object.entries(slowWork)) {
    for (const [moment, delay] of [["during", "1 second"], ["after", "30 seconds"]] as const) {
      it.effect(`an interrupt ${moment} the stop for ${reason} compensates ${kind} that has ended meanwhile`, () =>
        Effect.gen(function*() {
          const log: Array<string> = []
          yield* Effect.andThen(deploy(stopDuring(makeWork(log))), DgenTest.awaitIdle())
          const id = yield* Flow.execute({ n: 1 }, { discard: true })
          yield* TestClock.adjust(delay)
          yield* Tenant.transact(Admin.workflows.interrupt("Flow", id))
          assert.strictEqual((yield* detailAfterAMinute).status, "interrupted")
          assert.deepStrictEqual(log, ["pay", "undo pay"])
        }).pipe(Effect.provide(Lenient)))
    }
  }
}

const failsAfter = (delay: Duration.Input) => step([], "ship", Effect.delay(Effect.fail("sold out"), delay))

const rivals: Record<string, (work: Body) => Body> = {
  "its later timeout": (work) => Effect.orDie(Effect.timeout(work, "15 seconds")),
  "a later failure in another branch": (work) => concurrently(failsAfter("4 seconds"), work),
  "an earlier failure in another branch": (work) => concurrently(work, failsAfter("1 second"))
}

for (const [event, beside] of Object.entries(rivals)) {
  it.effect(`an activity that has succeeded during a stop is compensated despite ${event}`, () =>
    Effect.gen(function*() {
      const log: Array<string> = []
      const work = beside(undoable(log, "pay", Effect.sleep("2 seconds")))
      yield* Effect.andThen(deploy(concurrently(work, twice(charge))), DgenTest.awaitIdle())
      const id = yield* Flow.execute({ n: 1 }, { discard: true })
      yield* TestClock.adjust("30 seconds")
      yield* Effect.andThen(Tenant.transact(Admin.workflows.interrupt("Flow", id)), detailAfterAMinute)
      assert.deepStrictEqual(log, ["pay", "undo pay"])
    }).pipe(Effect.provide(Lenient)))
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
  "the attempts of compensable": request([], "car", { send: failOnce(), retry: retry.schedule }),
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
