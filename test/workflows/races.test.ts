/** Tests runs whose commits are late, lost or not yet durable. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Latch, Layer, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { clearing, LEASE } from "../support/commits.ts"
import { backUp, race } from "../support/races.ts"
import { untilTrue } from "../support/until.ts"
import { requeue, startControlled } from "./controlled.ts"
import {
  awaitGate,
  awaitSignal,
  Child,
  detailOf,
  finish,
  Flow,
  inOrder,
  signal,
  start,
  untilWaiting
} from "./observe.ts"
import { type Body, increment, readCounter, step, UNCACHED } from "./support.ts"

const startWorker = (body: Body) =>
  startControlled(Layer.merge(Flow.toLayer(() => body), Child.toLayer(() => Effect.succeed("child"))), UNCACHED)

for (
  const [event, choice, before] of [["the start", "Flow", []], ["the previous step", "reserve", ["reserve"]]] as const
) {
  race(`an activity does not begin until ${event} is durable`, function*() {
    const log: Array<string> = []
    const worker = yield* startWorker(inOrder(step(log, "reserve"), step(log, "charge")))
    const held = yield* worker.holdDurability(choice)
    const caller = yield* Effect.forkChild(worker.run(Flow.execute({ n: 1 })))
    yield* Effect.andThen(held.reached, Effect.sleep(100))
    assert.deepStrictEqual(log, [...before])
    yield* Effect.andThen(held.release, Fiber.join(caller))
  })
}

/** In each body, an event that is not a step lies between the two activities. */
const events: Record<string, (first: Body, second: Body) => Body> = {
  "the end of a sleep": (first, second) => inOrder(first, Effect.delay(second, 1)),
  "a patch": (first, second) => inOrder(first, Effect.andThen(DgenWorkflow.patched("change"), second)),
  "the workflow's success": (first, second) =>
    Effect.andThen(Workflow.addFinalizer(() => Effect.ignore(second)), first),
  "the workflow's failure": (first, second) =>
    inOrder(Flow.withCompensation(first, () => Effect.ignore(second)), Effect.fail("declined"))
}

for (const [event, body] of Object.entries(events)) {
  race(`an activity that follows from ${event} does not begin until that is durable`, function*() {
    const log: Array<string> = []
    let hasHappened = false
    const notify = Effect.suspend(() => (hasHappened = true, step(log, "notify")))
    const worker = yield* startWorker(body(step(log, "reserve"), notify))
    const held = yield* worker.holdDurability(() => hasHappened)
    yield* Effect.all([Effect.forkChild(worker.run(start())), held.reached, Effect.sleep(100)])
    assert.deepStrictEqual(log, ["reserve"])
    yield* Effect.andThen(held.release, untilTrue(() => log.includes("notify")))
  })
}

race("a signal that arrives while its execution is being suspended wakes it", function*() {
  const worker = yield* startWorker(awaitSignal("approve"))
  const held = yield* worker.hold(clearing(LEASE))
  const approve = Effect.provide(signal("approve"), DgenWorkflow.layer())
  yield* Effect.all([worker.run(start()), held.reached, approve, held.release])
  assert.strictEqual(yield* Effect.timeout(worker.run(Flow.execute({ n: 1 })), "1 minute"), "approve")
})

race("a child runs although the first commit of its start was lost", function*() {
  const worker = yield* startWorker(Child.execute({ n: 1 }))
  const lost = yield* worker.lose("Child")
  assert.strictEqual(yield* Effect.timeout(worker.run(Flow.execute({ n: 1 })), "1 minute"), "child")
  yield* lost.reached
})

const charge = (execute: Effect.Effect<string>) => Activity.make({ name: "charge", success: Schema.String, execute })

/** Moves the execution to a new process, which records its own charge and keeps the job running until `toGate`. */
const takeOver = Effect.gen(function*() {
  const [log, proceed] = [[] as Array<string>, Latch.makeUnsafe()]
  const worker = yield* startWorker(
    Effect.tap(charge(Effect.succeed("new receipt")), inOrder(step(log, "ship", proceed.await), awaitGate))
  )
  yield* Effect.andThen(worker.run(requeue), untilTrue(() => log.length > 0))
  return { toGate: Effect.andThen(proceed.open, untilWaiting("gate")), result: worker.run(finish()) }
})

race("a step whose commit arrives after a takeover does not replace the step of the new run", function*() {
  const old = yield* startWorker(
    Effect.tap(charge(Effect.succeed("old receipt")), inOrder(step([], "ship"), awaitGate))
  )
  const held = yield* old.hold("old receipt")
  yield* Effect.andThen(old.run(start()), held.reached)
  const { result, toGate } = yield* old.whileAsleep(Effect.tap(takeOver, held.release))
  yield* Effect.delay(toGate, 100)
  assert.strictEqual(yield* result, "new receipt")
})

race(
  "a report of a running activity that arrives after a takeover does not hide what the execution waits for",
  function*() {
    const old = yield* startWorker(charge(Effect.never))
    const held = yield* old.hold("charge")
    yield* Effect.andThen(old.run(start()), held.reached)
    yield* old.whileAsleep(Effect.andThen(Effect.flatMap(takeOver, ({ toGate }) => toGate), held.release))
    assert.deepStrictEqual((yield* Effect.delay(detailOf(), 100)).waits.map(({ name }) => name), ["gate"])
  }
)

const pay = DgenWorkflow.activityTx({ name: "pay", success: Schema.Int, execute: increment("paid") })
const readPaid = Tenant.transact(readCounter("paid"))

race("a run writes nothing after a restore has removed one of its steps", function*() {
  const [log, backedUp, restored] = [[] as Array<string>, Latch.makeUnsafe(), Latch.makeUnsafe()]
  const ship = Tenant.transact(Effect.andThen(DgenWorkflow.checkLeaseTx, readCounter("paid"))).pipe(
    Effect.map((paid) => log.push(`shipped with ${paid} paid`)),
    Effect.ignore,
    Effect.provide(yield* Effect.context<Tenant.Tenant>())
  )
  const worker = yield* startWorker(
    inOrder(step(log, "reserve", backedUp.await), Effect.as(pay, ""), step(log, "ship", restored.whenOpen(ship)))
  )
  yield* Effect.andThen(worker.run(start()), untilTrue(() => log.includes("reserve")))
  const { restore } = yield* backUp
  yield* Effect.all([backedUp.open, untilTrue(() => log.includes("ship")), restore, restored.open])
  yield* worker.run(Flow.execute({ n: 1 }))
  assert.notInclude(log, "shipped with 0 paid")
  assert.strictEqual(yield* readPaid, 1)
})

race(
  "an activityTx that its activity has cancelled during its commit is not applied after the next step has begun",
  function*() {
    const log: Array<string> = []
    const worker = yield* startWorker(
      inOrder(step(log, "order", Effect.timeoutOption(pay, 100)), step(log, "next", Effect.sleep(500)))
    )
    const held = yield* worker.hold("paid")
    yield* Effect.all([worker.run(start()), held.reached, untilTrue(() => log.includes("next")), held.release])
    assert.strictEqual(yield* readPaid, 0)
  }
)
