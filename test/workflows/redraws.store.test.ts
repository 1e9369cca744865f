/** Tests on each store that a library's id stops nothing, and lists an execution exactly if a replay can have made it harmful. */
// oxlint-disable no-restricted-properties
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { result, runUntilCrash } from "./controlled.ts"
import {
  awaitGate,
  finish,
  Flow,
  inOrder,
  listUnsettled,
  replayAtGate,
  request,
  start,
  startFlow,
  storedSleep,
  undoable,
  untilStatus
} from "./observe.ts"
import { type Body, step, workflowSuite } from "./support.ts"

type Log = Array<string>

const library = { newId: () => crypto.randomUUID() }

const suspect: Body = Effect.sync(() => library.newId())

const failure = Effect.fail("sold out")

const listed = Effect.map(listUnsettled, (items) => items.flatMap(({ cutOff }) => cutOff.map(({ name }) => name)))

const ignoring = (body: Body) => Effect.asVoid(Effect.orDie(body))

const keyed = (log: Log, name: string, work: Effect.Effect<unknown, string> = Effect.void) =>
  step(log, name, Effect.andThen(DgenWorkflow.idempotencyKey(name) as Effect.Effect<string>, work))

/** Each function is replayed at its gate. */
const REPLAYED: Record<string, readonly [(log: Log) => Body, listed: ReadonlyArray<string>]> = {
  "a compensation without a key": [(log) => inOrder(suspect, undoable(log, "seat"), awaitGate, failure), ["undo seat"]],
  "a clean-up without a key": [
    (log) =>
      Effect.onError(inOrder(suspect, step(log, "lock"), awaitGate, failure), () => ignoring(step(log, "unlock"))),
    ["unlock"]
  ],
  "a further attempt without a key": [(log) => {
    const charge = step(log, "charge", Effect.suspend(() => log.length === 1 ? Effect.fail("no answer") : Effect.void))
    return inOrder(suspect, Activity.retry(Effect.tapError(charge, () => awaitGate), { times: 1 }))
  }, ["charge"]],
  "a compensation with a key": [
    (log) =>
      inOrder(
        suspect,
        Flow.withCompensation(step(log, "seat"), () => ignoring(keyed(log, "undo"))),
        awaitGate,
        failure
      ),
    []
  ],
  "the refund of compensable": [(log) => inOrder(suspect, request(log, "card"), awaitGate, failure), []],
  "a new step": [(log) => inOrder(suspect, step(log, "charge"), awaitGate, step(log, "mail")), []],
  "the finalizer of a success": [
    (log) => Effect.andThen(Workflow.addFinalizer(() => ignoring(step(log, "tell"))), inOrder(suspect, awaitGate)),
    []
  ],
  "a compensation, if only new code has drawn": [
    (log) => inOrder(undoable(log, "seat"), awaitGate, suspect, failure),
    []
  ]
}

workflowSuite("random ids and replays", (test) => {
  for (const [name, [body, expected]] of Object.entries(REPLAYED)) {
    test(
      `after a replay with a library's id, ${name} is ${expected.length > 0 ? "listed" : "not listed"}`,
      Effect.gen(function*() {
        yield* replayAtGate(body([]))
        yield* Effect.ignore(finish())
        assert.deepStrictEqual(yield* listed, expected)
      })
    )
  }

  test(
    "without a replay, a library's id neither holds up a compensation nor lists it",
    Effect.gen(function*() {
      const log: Log = []
      yield* startFlow(inOrder(suspect, undoable(log, "seat"), suspect, failure))
      assert.strictEqual(yield* Effect.flip(result), "sold out")
      assert.deepStrictEqual([log, yield* listed], [["seat", "undo seat"], []])
    })
  )

  for (const [how, charge, expected] of [["without", step, ["charge"]], ["with", keyed, []]] as const) {
    test.slow(
      `a charge ${how} a key that a crash repeats is ${
        expected.length > 0 ? "listed" : "not listed"
      }, also after another replay`,
      Effect.gen(function*() {
        const log: Log = []
        const order = (work: Effect.Effect<void>) => inOrder(suspect, charge(log, "charge", work), awaitGate)
        yield* Effect.andThen(start(), runUntilCrash(order))
        yield* replayAtGate(order(Effect.void))
        yield* finish()
        assert.deepStrictEqual([log, yield* listed], [["charge", "charge"], expected])
      })
    )
  }

  const MISTAKES: Record<string, Body> = {
    "its own id": Effect.sync(() => crypto.randomUUID()),
    "a month's sleep": Effect.suspend(() =>
      storedSleep("month", new (Reflect.get(globalThis, "Temporal").Duration)(0, 1))
    )
  }

  for (const [name, mistake] of Object.entries(MISTAKES)) {
    test(
      `a function that is stopped for ${name} continues after a deploy, and its library's id lists nothing`,
      Effect.gen(function*() {
        const log: Log = []
        const order = (part: Body) => inOrder(suspect, step(log, "quote"), part, step(log, "charge"))
        const faulty = yield* startFlow(order(mistake))
        yield* Effect.all([start(), untilStatus("stopped"), faulty.stop])
        assert.deepStrictEqual(log, ["quote"])
        yield* Effect.andThen(startFlow(order(Effect.succeed(""))), result)
        assert.deepStrictEqual([log, yield* listed], [["quote", "charge"], []])
      })
    )
  }
})
