/** Tests that compensations which have begun go on as they began, in a replay and after a deployment. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { DurableDeferred, Workflow } from "effect/workflow"
import { untilTrue } from "../support/until.ts"
import { failOnce, interrupt, result, resume, retry, test } from "./controlled.ts"
import {
  awaitGate,
  awaitSignal,
  detailOf,
  finish,
  Flow,
  inOrder,
  note,
  replayAtGate,
  start,
  startFlow,
  storedSleep,
  terminate,
  undoable,
  untilStatus,
  untilWaiting,
  withAndWithoutCache
} from "./observe.ts"
import { type Body, openGate, startProcess, step, UNCACHED } from "./support.ts"

const Suspending = Flow.annotate(Workflow.SuspendOnFailure, true)

const onFailure = (compensation: Body): Body =>
  Flow.withCompensation(Effect.succeed(""), () => Effect.ignore(compensation))

const declined = Effect.fail("declined")

const ANNOTATED = { SuspendOnFailure: Suspending, CaptureDefects: Flow.annotate(Workflow.CaptureDefects, false) }

for (const [annotation, workflow] of Object.entries(ANNOTATED)) {
  test(`a compensation handles the failure of its activity although ${annotation} was changed since`, function*() {
    const log: Array<string> = []
    const notify = step(log, "notify", step(log, "mail", Effect.fail("down")))
    const body = inOrder(undoable(log, "charge"), onFailure(inOrder(awaitGate, notify)), declined)
    const old = yield* startFlow(body)
    yield* Effect.all([start(), untilWaiting("gate"), old.stop, startProcess(workflow.toLayer(() => body))])
    yield* Effect.all([openGate(Flow, 1), untilStatus("failed")])
    assert.deepStrictEqual(log, ["charge", "notify", "mail", "undo charge"])
  })
}

test("under SuspendOnFailure, the finalizer of a success handles the error of its activity itself", function*() {
  const finalizer = Effect.ignore(inOrder(awaitGate, step([], "notify", failOnce())))
  yield* startProcess(Suspending.toLayer(() => Effect.as(Workflow.addFinalizer(() => finalizer), "done")), UNCACHED)
  yield* Effect.all([start(), untilWaiting("gate"), openGate(Flow, 1)])
  assert.strictEqual(yield* result, "done")
})

test("an activity that SuspendOnFailure stops does not count as compensated", function*() {
  yield* startProcess(
    Suspending.toLayer(() => step([], "order", Effect.andThen(Workflow.addFinalizer(() => Effect.void), declined)))
  )
  yield* Effect.all([start(), untilStatus("stopped")])
  assert.strictEqual((yield* retry()).from, "order")
})

test("an interrupt during the last activity still applies in a replay of the compensations", function*() {
  const log: Array<string> = []
  const ship = step(log, "ship", Effect.sleep(500))
  yield* startFlow(inOrder(undoable(log, "charge"), onFailure(awaitGate), ship), UNCACHED)
  yield* Effect.all([start(), untilTrue(() => log.includes("ship")), interrupt, untilWaiting("gate")])
  yield* Effect.all([openGate(Flow, 1), untilStatus("interrupted")])
  assert.deepStrictEqual(log, ["charge", "ship", "undo charge"])
})

test("a run that is dropped while it compensates skips a compensation from inside DurableDeferred.into", function*() {
  const log: Array<string> = []
  const reserve = DurableDeferred.into(
    Effect.orDie(onFailure(note(log, "release"))),
    DurableDeferred.make("reserved", { success: Schema.String })
  )
  yield* Effect.andThen(replayAtGate(inOrder(reserve, onFailure(awaitGate), declined)), Effect.flip(finish()))
  assert.deepStrictEqual(log, ["release"])
})

for (const [place, ending] of [["before", awaitSignal("new")], ["after", declined]] as const) {
  test(`terminating code that diverges ${place} the function's end repeats no renamed compensation`, function*() {
    const log: Array<string> = []
    const old = inOrder(onFailure(inOrder(step(log, "refund"), awaitGate)), declined)
    const renamed = inOrder(onFailure(inOrder(storedSleep("pause", 10), step(log, "pay back"))), ending)
    yield* Effect.all([replayAtGate(old, Effect.void, renamed), resume, untilStatus("stopped")])
    yield* Effect.all([terminate, Effect.exit(result)])
    assert.deepStrictEqual(log, ["refund"])
  })
}

withAndWithoutCache(
  test,
  "a failure that was stopped and then interrupted ends as interrupted",
  (options) =>
    function*() {
      yield* startProcess(Suspending.toLayer(() => inOrder(onFailure(awaitGate), declined)), options)
      yield* Effect.all([start(), untilStatus("stopped"), interrupt, untilWaiting("gate"), Effect.exit(finish())])
      assert.strictEqual((yield* detailOf()).status, "interrupted")
    }
)
