/** Tests what arrives, or is still in progress, while a run is suspended, stopped or ended. */
import { assert } from "@effect/vitest"
import { Array, Effect, Latch, Schema } from "effect"
import { Admin, Backend, BackendError, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { containing } from "../support/matchers.ts"
import { untilTrue } from "../support/until.ts"
import { atOnce } from "../support/within.ts"
import {
  atFirst,
  failOnce,
  interrupt,
  result,
  resume,
  retry,
  runUntilCrash,
  SHORT_LEASE,
  startControlled,
  test
} from "./controlled.ts"
import {
  aroundCommits,
  awaitGate,
  awaitSignal,
  checkFlow,
  concurrently,
  finish,
  Flow,
  inOrder,
  note,
  replayAtGate,
  signal,
  start,
  startFlow,
  storedSleep,
  terminate,
  undoable,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { type Body, increment, openGate, readCounter, startProcess, step, UNCACHED } from "./support.ts"

test("an interrupt that arrives while its execution is being suspended ends it", function*() {
  const held = yield* (yield* startControlled(Flow.toLayer(() => awaitGate))).hold("suspended")
  yield* Effect.all([start(), held.reached, interrupt, held.release, untilStatus("interrupted")])
})

test("an interrupt that arrives while its execution is being stopped after a lost run compensates it", function*() {
  const log: Array<string> = []
  const body = (crash: Effect.Effect<unknown>) => inOrder(undoable(log, "charge"), step(log, "ship", crash))
  yield* Effect.andThen(start(), runUntilCrash(body))
  const worker = yield* startControlled(Flow.toLayer(() => body(Effect.void)), { ...SHORT_LEASE, maxLostRuns: 1 })
  const held = yield* worker.hold("stopped")
  yield* Effect.all([held.reached, interrupt, held.release, untilStatus("interrupted")])
  assert.deepStrictEqual(log, ["charge", "ship", "undo charge"])
})

for (const moment of ["during", "after"]) {
  test(`a shared latch that opens ${moment} the commit of a suspension wakes the execution at once`, function*() {
    const latch = Latch.makeUnsafe()
    const worker = yield* startControlled(Flow.toLayer(() => Effect.race(awaitGate, Effect.as(latch.await, "latch"))))
    const held = yield* worker.hold("suspended")
    const events = [latch.open, Effect.sleep(10), held.release]
    yield* Effect.all([start(), held.reached, ...moment === "during" ? events : events.toReversed()])
    assert.strictEqual(yield* atOnce(result), "latch")
  })
}

test("a resume that arrives while a function is suspending itself runs it again", function*() {
  const charge = step([], "charge", failOnce())
  const worker = yield* startControlled(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => charge))
  const held = yield* worker.hold("stopped")
  yield* Effect.all([start(), held.reached, resume, held.release])
  assert.strictEqual(yield* result, "charge")
})

/** The function may not use the store itself, so this stops its run. */
const misuse = Tenant.transact(Effect.succeed("")) as unknown as Body

test("a run that stops stores the result of its activity in progress, which does not run again", function*() {
  const log: Array<string> = []
  const body = (other: Body) => concurrently(step(log, "charge", Effect.sleep(100)), Effect.delay(other, 10))
  const old = yield* startFlow(body(misuse))
  yield* Effect.all([start(), untilStatus("stopped"), old.stop, startFlow(body(step(log, "ship"))), result])
  assert.deepStrictEqual(log, ["charge", "ship"])
})

test("a run stops although its activity in progress never ends", function*() {
  yield* startFlow(concurrently(step([], "poll", Effect.never), Effect.delay(misuse, 10)))
  yield* Effect.all([start(), Effect.sleep("40 seconds"), untilStatus("stopped")])
})

/** A charge that a failure refunds, and a finalizer that waits for the gate before that. */
const charging = (log: Array<string>, ending: Body) =>
  inOrder(undoable(log, "charge"), Effect.andThen(Workflow.addFinalizer(() => Effect.asVoid(awaitGate)), ending))

const ENDINGS = { succeed: Effect.succeed("shipped"), fail: Effect.fail("declined") }

for (const [before, after] of [["succeed", "fail"], ["fail", "succeed"]] as const) {
  test(`new code cannot make a function ${after} whose finalizers have seen it ${before}`, function*() {
    const log: Array<string> = []
    yield* replayAtGate(charging(log, ENDINGS[before]), Effect.void, charging(log, ENDINGS[after]))
    yield* Effect.all([openGate(Flow, 1), untilStatus("stopped")])
    assert.deepStrictEqual(log, ["charge"])
  })
}

test("an interrupt that arrives after a success does not compensate it in a replay of the finalizers", function*() {
  const log: Array<string> = []
  yield* Effect.all([replayAtGate(charging(log, ENDINGS.succeed)), interrupt])
  assert.deepStrictEqual([yield* finish(), log], ["shipped", ["charge"]])
})

test("an execution that has begun to compensate goes on although SuspendOnFailure was added since", function*() {
  const log: Array<string> = []
  const old = yield* startFlow(charging(log, ENDINGS.fail))
  yield* Effect.all([start(), untilWaiting("gate"), old.stop])
  yield* startProcess(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => charging(log, ENDINGS.fail)))
  assert.deepStrictEqual([yield* Effect.flip(finish()), log], ["declined", ["charge", "undo charge"]])
})

test("a resume does not repeat an activity whose defect the function has caught before a race", function*() {
  const log: Array<string> = []
  const body = inOrder(
    Effect.catchDefect(step(log, "charge", Effect.die("bug")), (defect) => step(log, `report ${defect}`)),
    Effect.race(step(log, "pack"), awaitGate),
    step(log, "ship", atFirst(Effect.die("bug"), Effect.void))
  )
  yield* startProcess(Flow.annotate(Workflow.CaptureDefects, false).toLayer(() => body))
  yield* Effect.all([Effect.exit(result), resume, result])
  assert.deepStrictEqual(log, ["charge", "report bug", "pack", "ship", "ship"])
})

test("a resume repeats an activity whose defect has cancelled another branch before a sleep", function*() {
  const charge = step([], "charge", atFirst(Effect.die("bug"), Effect.void))
  const body = Effect.ensuring(concurrently(charge, awaitGate), Effect.sleep(10))
  yield* startProcess(Flow.annotate(Workflow.CaptureDefects, false).toLayer(() => body))
  yield* Effect.andThen(Effect.exit(result), resume)
  assert.strictEqual(yield* finish(), "charge,open")
})

test("a function that computes for longer than one time slice is not suspended", function*() {
  const compute = Effect.forEach(Array.range(1, 60_000), () => Effect.sync(() => {}), { discard: true })
  yield* startFlow(Effect.as(compute, "done"), UNCACHED)
  assert.strictEqual(yield* atOnce(result), "done")
})

test("a fiber that outlives its activity and its run can signal its own execution", function*() {
  const approveLater = Effect.forkDetach(Effect.delay(openGate(Flow, 1), 100))
  yield* startFlow(inOrder(step([], "request", approveLater), awaitGate), UNCACHED)
  assert.strictEqual(yield* result, "open")
})

const pay = DgenWorkflow.activityTx({ name: "pay", success: Schema.Int, execute: increment("paid") })

test("an activityTx that was cancelled after its commit does not write again when its activity repeats it", function*() {
  const order = step([], "order", Effect.andThen(Effect.timeoutOption(pay, 100), pay))
  const held = yield* (yield* startControlled(Flow.toLayer(() => order))).holdDurability("paid")
  yield* Effect.all([start(), held.reached, Effect.sleep(200), held.release, result])
  assert.strictEqual(yield* Tenant.transact(readCounter("paid")), 1)
})

test("a replay passes an activityTx between two sleeps", function*() {
  yield* replayAtGate(inOrder(storedSleep("before", 10), Effect.as(pay, ""), storedSleep("after", 10), awaitGate))
  assert.deepStrictEqual([yield* finish(), yield* Tenant.transact(readCounter("paid"))], ["open", 1])
})

test("a run that is dropped during a finalizer leaves the remaining compensations to the next run", function*() {
  const log: Array<string> = []
  const release = Flow.withCompensation(Effect.succeed(""), () => Effect.asVoid(note(log, "release")))
  yield* Effect.andThen(replayAtGate(inOrder(release, charging(log, ENDINGS.fail))), Effect.flip(finish()))
  assert.deepStrictEqual(log, ["charge", "undo charge", "release"])
})

test("after a resume, a function can await the signal that its failure under SuspendOnFailure has cancelled", function*() {
  const body = concurrently(awaitGate, Effect.tap(step([], "quote"), failOnce()))
  yield* startProcess(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => body))
  yield* Effect.all([start(), untilStatus("stopped"), resume])
  assert.strictEqual(yield* finish(), "open,quote")
})

test("a safe interrupt does not weaken an earlier unsafe one, which allows terminate", function*() {
  const old = yield* startFlow(awaitGate)
  yield* Effect.all([start(), untilWaiting("gate"), old.stop])
  yield* Effect.all([Tenant.transact(Admin.workflows.interrupt("Flow", "1", { unsafe: true })), interrupt])
  yield* Effect.all([terminate, startFlow(awaitSignal("renamed")), untilStatus("interrupted")])
})

const payAfter = (work: Effect.Effect<void>) =>
  DgenWorkflow.activityTx({ name: "pay", success: Schema.String, execute: Effect.as(work, "paid") })

test("a timer that fires during an activityTx also precedes it in a replay", function*() {
  yield* replayAtGate(Effect.gen(function*() {
    const order: Array<string> = []
    const branches: Array<Body> = [payAfter(Effect.sleep(100)), storedSleep("late", 10)]
    yield* inOrder(concurrently(...branches.map(Effect.flatMap((name) => note(order, name)))), awaitGate)
    return order.join()
  }))
  assert.strictEqual(yield* finish(), "late,paid")
})

test("an activityTx that is called again after a timeout returns its result", function*() {
  const slowAtFirst = payAfter(atFirst(Effect.never, Effect.void))
  yield* startFlow(Effect.andThen(Effect.timeoutOption(slowAtFirst, 100), slowAtFirst))
  assert.strictEqual(yield* atOnce(result), "paid")
})

test("an activity that has lost a race although its result was stored returns a new result when called again", function*() {
  const ready = Latch.makeUnsafe()
  const execute = atFirst(Effect.as(ready.await, "old"), Effect.succeed("new"))
  const quote = Activity.make({ name: "quote", success: Schema.String, execute })
  yield* startFlow(inOrder(Effect.race(step([], "cached", ready.await), quote), quote))
  yield* Effect.all([start(), Effect.delay(ready.open, 100)])
  assert.strictEqual(yield* result, "new")
})

test("a run that stops leaves no deadline to the corrected code", function*() {
  const wrong = yield* startFlow(concurrently(storedSleep("pause", "20 seconds"), misuse))
  yield* Effect.all([start(), untilStatus("stopped"), wrong.stop, startFlow(storedSleep("pause", 10)), atOnce(result)])
})

test("a replay that does not fit leaves no deadline when its process shuts down", function*() {
  const body = inOrder(awaitGate, storedSleep("pause", 10))
  const blocked = concurrently(storedSleep("pause", "20 seconds"), Effect.as(Latch.makeUnsafe().await, ""))
  const wrong = yield* replayAtGate(body, Effect.void, blocked)
  yield* Effect.all([resume, untilTrue(() => wrong.counts.runs > 0), wrong.stop, startFlow(body), atOnce(finish())])
})

test("an execution is suspended once the last working branch of its waiting activity ends", function*() {
  yield* startFlow(step([], "order", Effect.all([awaitGate, Effect.sleep(10)], { concurrency: 2 })))
  yield* Effect.andThen(start(), atOnce(untilWaiting("gate")))
})

const corrupt = new BackendError.BackendError({ reason: new BackendError.Corrupt({ message: "a damaged page" }) })

test("a permanent failure of the store in an activityTx does not become its result, and another run follows", function*() {
  const faults: Array<BackendError.BackendError> = []
  const backend = yield* aroundCommits((commit) => faults.length > 0 ? Effect.fail(faults.pop()!) : commit)
  const body = payAfter(atFirst(Effect.sync(() => void faults.push(corrupt)), Effect.void))
  const { counts } = yield* Effect.provideService(startFlow(body), Backend.Backend, backend)
  assert.deepStrictEqual([yield* Effect.delay(result, 100), counts.runs], ["paid", 2])
})

const READERS: Record<string, (before: Effect.Effect<void>) => Body> = {
  "an activityTx": (before) =>
    Effect.as(DgenWorkflow.activityTx({ name: "pay", execute: Effect.tap(before, readCounter("damaged")) }), "pay"),
  "an activity's signal to another execution": (before) => step([], "pay", Effect.andThen(before, signal("damaged", 2)))
}

for (const [name, read] of Object.entries(READERS)) {
  test(`another run follows when a read of ${name} meets a permanent failure of the store`, function*() {
    const [backend, faults] = [yield* Backend.Backend, [corrupt]]
    const isDamaged = containing("damaged")
    const damage = (key: Uint8Array) => faults.length > 0 && isDamaged(key) ? Effect.fail(faults.pop()!) : undefined
    const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
      ...driver,
      get: (key) => damage(key) ?? driver.get(key),
      getRange: (...args) => damage(args[0]) ?? driver.getRange(...args)
    }))
    // After the sleep, the run has nothing else to wake it.
    const worker = startFlow(read(Effect.sleep(10)))
    const { counts } = yield* Effect.provideService(worker, Backend.Backend, { ...backend, begin })
    assert.deepStrictEqual([yield* Effect.timeout(result, "10 seconds"), counts.runs], ["pay", 2])
  })
}

test("a resume repeats an activity whose defect several sleeps have followed", function*() {
  const charge = step([], "charge", atFirst(Effect.die("bug"), Effect.void))
  const body = Effect.ensuring(charge, Effect.andThen(Effect.sleep(10), Effect.sleep(20)))
  yield* startProcess(Flow.annotate(Workflow.CaptureDefects, false).toLayer(() => body))
  yield* Effect.andThen(Effect.exit(result), resume)
  assert.strictEqual(yield* result, "charge")
})

/** Starts a worker whose function succeeds, and leaves `cleanup` to a finalizer. A resume can follow its defect. */
const startWithCleanup = (log: Array<string>, cleanup: Body) => {
  const body = Effect.andThen(Workflow.addFinalizer(() => Effect.ignore(cleanup)), step(log, "charge"))
  return startProcess(Flow.annotate(Workflow.CaptureDefects, false).toLayer(() => body))
}

test("a resume repeats a finalizer's activity that has died, although the finalizer then decided a race", function*() {
  const log: Array<string> = []
  const unlock = step(log, "unlock", atFirst(Effect.die("bug"), Effect.void))
  yield* startWithCleanup(log, Effect.ensuring(unlock, Effect.ignore(Effect.race(step([], "report"), awaitGate))))
  yield* Effect.all([Effect.exit(result), resume, result])
  assert.deepStrictEqual(log, ["charge", "unlock", "unlock"])
})

test("a resume runs a corrected finalizer that has stopped the execution", function*() {
  const log: Array<string> = []
  const old = yield* startWithCleanup(log, inOrder(step(log, "report"), Effect.die("bug")))
  yield* Effect.all([start(), untilStatus("stopped"), old.stop])
  yield* Effect.andThen(startWithCleanup(log, inOrder(step(log, "report"), step(log, "unlock"))), resume)
  yield* Effect.timeout(result, "10 seconds")
  assert.deepStrictEqual(log, ["charge", "report", "unlock"])
})

test("a deployment check finds the renaming of a concurrent activity that was in progress at a crash", function*() {
  const body = (name: string, work: Effect.Effect<never>) => concurrently(awaitGate, step([], name, work))
  yield* Effect.andThen(start(), runUntilCrash((crash) => body("charge", crash)))
  assert.lengthOf(yield* checkFlow(body("pay", Effect.never)), 1)
})

test("a deployment check finds the renaming of a signal that an execution awaits again after a retry", function*() {
  const charge = step([], "charge", failOnce())
  yield* Effect.all([startFlow(concurrently(awaitGate, charge)), Effect.flip(result), retry(), untilWaiting("gate")])
  assert.lengthOf(yield* checkFlow(concurrently(awaitSignal("renamed"), charge)), 1)
})

test("a shutdown does not wait for a function that a shared latch blocks", function*() {
  const worker = yield* startFlow(Effect.as(Latch.makeUnsafe().await, ""))
  yield* Effect.all([start(), Effect.sleep(100), atOnce(worker.stop)])
})
