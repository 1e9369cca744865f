/** Tests that two operations on one execution which overlap have the effect of one after the other. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Fiber, Latch } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { transactWithSlowReads } from "../jobs/slowReads.ts"
import { overtake } from "../support/commits.ts"
import { untilTrue } from "../support/until.ts"
import { interrupt, result, startControlled, test } from "./controlled.ts"
import { awaitGate, detailOf, Flow, inOrder, signal, start, startFlow, untilStatus, untilWaiting } from "./observe.ts"
import { type Body, countRows, Gate, openGate, step } from "./support.ts"

const complete = (n: number, value: string) =>
  DgenWorkflow.completeTx(Gate, { workflow: Flow, key: String(n), exit: Exit.succeed(value) })

const OPERATIONS = {
  "a start": (n) => Effect.map(DgenWorkflow.startTx(Flow, { n }), ({ started }) => started),
  "an approval": (n) => complete(n, "approved"),
  "a rejection": (n) => complete(n, "rejected"),
  "an interrupt": (n) => Admin.workflows.interrupt("Flow", String(n)),
  "a resume": (n) => Admin.workflows.resume("Flow", String(n)),
  "a give-up": (n) => Effect.map(Admin.workflows.giveUp("Flow", String(n)), ({ givenUp }) => givenUp),
  "a termination": (n) => Effect.map(Admin.workflows.terminate("Flow", String(n)), ({ advice }) => advice),
  "a retry": (n) => Admin.workflows.retry("Flow", String(n)),
  "a removal": (n) => Admin.workflows.remove("Flow", String(n)),
  "a forced removal": (n) => Admin.workflows.remove("Flow", String(n), { force: true }),
  removeTx: (n) => DgenWorkflow.removeTx(Flow, String(n))
} satisfies Record<string, (n: number) => unknown>

type Operation = keyof typeof OPERATIONS

const apply = (operation: Operation, n: number) =>
  Effect.orElseSucceed(
    Tenant.transact<unknown, unknown>(OPERATIONS[operation](n)),
    () => "refused"
  )

const runBothUntil = (status: "suspended" | "stopped" | "failed", body: Body) =>
  Effect.flatMap(
    startFlow(body),
    ({ stop }) => Effect.all([start(1), start(2), untilStatus(status, 1), untilStatus(status, 2), stop])
  )

/** Each prepares the executions 1 and 2, and leaves no worker. */
const STATES = {
  "does not exist": Effect.void,
  "has only a signal": Effect.all([signal("early", 1), signal("early", 2)]),
  "is queued": Effect.all([start(1), start(2)]),
  "is suspended": runBothUntil("suspended", awaitGate),
  "has a dead finalizer": runBothUntil("stopped", Effect.as(Effect.addFinalizer(() => Effect.die("bug")), "")),
  "uses the store outside an activity": runBothUntil("stopped", Effect.as(Tenant.transact(Effect.void), "") as never),
  "has failed": runBothUntil("failed", step([], "charge", Effect.fail("down")))
}

const RACES: ReadonlyArray<readonly [keyof typeof STATES, slow: Operation, rival: Operation]> = [
  ["does not exist", "a start", "a start"],
  ["does not exist", "an approval", "a start"],
  ["has only a signal", "removeTx", "a start"],
  ["is queued", "an approval", "a rejection"],
  ["is queued", "an approval", "a forced removal"],
  ["is queued", "a resume", "an interrupt"],
  ["is suspended", "an approval", "an interrupt"],
  ["is suspended", "an interrupt", "a forced removal"],
  ["is suspended", "a forced removal", "an approval"],
  ["has a dead finalizer", "a give-up", "a give-up"],
  ["has a dead finalizer", "a give-up", "a forced removal"],
  ["uses the store outside an activity", "a termination", "a resume"],
  ["uses the store outside an activity", "a termination", "a retry"],
  ["uses the store outside an activity", "a retry", "a termination"],
  ["has failed", "a retry", "a retry"],
  ["has failed", "a retry", "a removal"],
  ["has failed", "a removal", "a retry"],
  ["has failed", "removeTx", "a retry"]
]

const observe = (n: number) =>
  Effect.option(
    Effect.map(
      detailOf(n),
      ({ isInterrupting, status, steps }) => ({ isInterrupting, status, steps: steps.items.length })
    )
  )

for (const [state, slow, rival] of RACES) {
  test(`if an execution ${state}, ${slow} that is overtaken by ${rival} acts as if it came second`, function*() {
    yield* STATES[state]
    const [first, second] = [yield* apply(rival, 2), yield* apply(slow, 2)]
    assert.deepStrictEqual(yield* overtake(apply(slow, 1), apply(rival, 1)), [second, first])
    assert.deepStrictEqual(yield* observe(1), yield* observe(2))
  })
}

test("of two signals that one transaction sends concurrently, only one is stored", function*() {
  const values = ["approved", "rejected"]
  const both = Effect.forEach(values, (value) => complete(1, value), { concurrency: 2 })
  const answers = yield* Effect.andThen(start(), transactWithSlowReads(both))
  assert.sameMembers(answers, ["stored", "alreadyCompleted"])
  assert.strictEqual(yield* Effect.andThen(startFlow(awaitGate), result), values[answers.indexOf("stored")])
})

test("an eager start that another start overtakes does not run the execution again", function*() {
  const log: Array<string> = []
  const body = inOrder(step(log, "charge"), awaitGate)
  const slow = yield* startControlled(Flow.toLayer(() => body))
  const held = yield* slow.hold("payload")
  const caller = yield* Effect.forkChild(slow.run(result))
  yield* Effect.all([held.reached, slow.whileAsleep(Effect.all([startFlow(body), start(), untilWaiting("gate")]))])
  yield* Effect.all([held.release, openGate(Flow, 1), Fiber.join(caller)])
  assert.deepStrictEqual(log, ["charge"])
})

test("an eager start that a signal overtakes receives that signal", function*() {
  const worker = yield* startControlled(Flow.toLayer(() => awaitGate))
  const held = yield* worker.hold("payload")
  const caller = yield* Effect.forkChild(worker.run(result))
  yield* Effect.all([held.reached, openGate(Flow, 1), held.release])
  assert.strictEqual(yield* Fiber.join(caller), "open")
})

test("a signal that is overtaken by the suspension of its execution wakes it", function*() {
  const [log, packed] = [[] as Array<string>, Latch.makeUnsafe()]
  yield* startFlow(inOrder(step(log, "pack", packed.await), awaitGate))
  yield* Effect.andThen(start(), untilTrue(() => log.length > 0))
  yield* overtake(apply("an approval", 1), Effect.andThen(packed.open, untilWaiting("gate")))
  assert.strictEqual(yield* result, "approved")
})

test("a signal is not stored after a success or an interrupt, nor an element's result after a removal", function*() {
  yield* Effect.all([startFlow((n) => n === 1 ? awaitGate : Effect.succeed("done")), start(1), start(2), interrupt])
  yield* Effect.all([untilStatus("interrupted", 1), untilStatus("succeeded", 2)])
  const rows = yield* countRows
  yield* Effect.all([signal("late", 1), signal("late", 2), signal("DurableQueue/mail", 3)])
  assert.strictEqual(yield* countRows, rows)
})
