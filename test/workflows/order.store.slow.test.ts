/** Tests that a replay sees the events of an execution in the order in which they first happened (rule W9). */
import { assert } from "@effect/vitest"
import { Cause, Effect, Exit, Latch, Layer, Option, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { WebCrypto } from "effect/crypto/WebCrypto"
import { Activity, DurableClock, DurableDeferred } from "effect/workflow"
import { makeWebCrypto } from "../../src/internal/base/time/webCrypto.ts"
import { hasRemoteWatches } from "../support/suiteTime.ts"
import { untilTrue } from "../support/until.ts"
import {
  awaitGate,
  awaitSignal,
  Child,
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
  undoable,
  untilWaiting,
  withAndWithoutCache
} from "./observe.ts"
import {
  type Body,
  define,
  increment,
  openGate,
  readCounter,
  startProcess,
  step,
  untilResult,
  workflowSuite
} from "./support.ts"

/** Ways to wait for an approval until a deadline. Each succeeds with "approval" or "late". */
const DEADLINES: Record<string, (wait: Body, millis: number) => Body> = {
  "Effect.race with DurableClock.sleep": (wait, duration) =>
    Effect.race(wait, Effect.as(DurableClock.sleep({ name: "limit", duration }), "late")),
  "Effect.raceFirst with Effect.sleep": (wait, millis) =>
    Effect.raceFirst(Effect.as(Effect.sleep(millis), "late"), wait),
  "Effect.timeout": (wait, millis) =>
    Effect.catchTag(Effect.timeout(wait, millis), "TimeoutError", () => Effect.succeed("late")),
  "DurableDeferred.raceAll": (wait, millis) =>
    DurableDeferred.raceAll({
      name: "race",
      success: Schema.String,
      error: Schema.String,
      effects: [wait, Effect.as(storedSleep("limit", millis), "late")]
    })
}

const shipOrRefund = (log: Array<string>, race: Body) =>
  Effect.tap(Effect.flatMap(race, (winner) => step(log, winner === "late" ? "refund" : "ship")), awaitGate)

workflowSuite("races", (test) => {
  for (const [name, withDeadline] of Object.entries(DEADLINES)) {
    test(
      `an approval that arrives after the deadline of ${name} changes nothing in a replay`,
      Effect.gen(function*() {
        const log: Array<string> = []
        yield* replayAtGate(shipOrRefund(log, withDeadline(awaitSignal("approval"), 300)))
        yield* signal("approval")
        assert.deepStrictEqual([yield* finish(), log], ["refund", ["refund"]])
      })
    )

    test(
      `the deadline of ${name} does not fire in a replay after the approval has won`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const approved = inOrder(awaitSignal("approval"), step(log, "check"))
        yield* signal("approval")
        yield* replayAtGate(shipOrRefund(log, withDeadline(approved, 3_000)))
        yield* Effect.sleep(3_500)
        assert.deepStrictEqual([yield* finish(), log], ["ship", ["check", "ship"]])
      })
    )
  }

  test(
    "an activity that has timed out is interrupted, and a replay pays only the fallback",
    Effect.gen(function*() {
      const log: Array<string> = []
      const hangsOnce = Effect.suspend(() =>
        log.length > 1 ? Effect.void : Effect.onInterrupt(Effect.never, () => note(log, "interrupted"))
      )
      const pay = Effect.timeoutOrElse(undoable(log, "first", hangsOnce), {
        duration: 900,
        orElse: () => undoable(log, "second")
      })
      yield* replayAtGate(inOrder(pay, awaitGate, Effect.fail("refused")))
      assert.strictEqual(yield* Effect.flip(finish()), "refused")
      assert.sameMembers(log, ["first", "interrupted", "second", "undo second"])
    })
  )

  test(
    "a later call of an activity that was cancelled runs it again, and a replay tells the two calls apart",
    Effect.gen(function*() {
      const log: Array<string> = []
      const pay = step(log, "pay", Effect.suspend(() => log.length === 1 ? Effect.never : Effect.void))
      const first = Effect.timeoutOrElse(pay, { duration: 900, orElse: () => Effect.succeed("late") })
      yield* replayAtGate(Effect.map(Effect.all([first, pay, awaitGate]), String))
      assert.deepStrictEqual([yield* finish(), log], ["late,pay,open", ["pay", "pay"]])
    })
  )

  test(
    "an activity that has lost a race to another activity does not start in a replay",
    Effect.gen(function*() {
      const log: Array<string> = []
      const race = Effect.race(step(log, "late", Effect.never), step(log, "fast", Effect.sleep(300)))
      yield* replayAtGate(shipOrRefund(log, race))
      assert.deepStrictEqual([yield* finish(), log], ["ship", ["late", "fast", "ship"]])
    })
  )

  test(
    "a child that has lost a race does not win it in a replay",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startProcess(Child.toLayer(() => awaitGate))
      const late = DEADLINES["Effect.timeout"]!(Child.execute({ n: 1 }), 900)
      yield* replayAtGate(shipOrRefund(log, inOrder(Child.execute({ n: 1 }, { discard: true }), late)))
      yield* Effect.andThen(openGate(Child, 1), Child.execute({ n: 1 }))
      assert.deepStrictEqual([yield* finish(), log], ["refund", ["refund"]])
    })
  )

  test(
    "an activityTx whose deadline passes during its commit wins the race",
    Effect.gen(function*() {
      const [committed, reply] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
      const pay = DgenWorkflow.activityTx({ name: "pay", execute: Effect.asVoid(increment("payments")) })
      const { delayReply } = yield* startFlow(DEADLINES["Effect.timeout"]!(Effect.as(pay, "paid"), 900))
      delayReply("payments", Effect.andThen(committed.open, reply.await))
      yield* Effect.all([start(), committed.await, Effect.sleep(1_500), reply.open])
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "paid")
      assert.strictEqual(yield* Tenant.transact(readCounter("payments")), 1)
    })
  )

  test(
    "an activityTx whose deadline passes during an outage takes effect only if it wins",
    Effect.gen(function*() {
      const pay = DgenWorkflow.activityTx({ name: "pay", execute: Effect.asVoid(increment("payments")) })
      const log: Array<string> = []
      const race = DEADLINES["Effect.timeout"]!(inOrder(storedSleep("wait", 400), Effect.as(pay, "paid")), 900)
      const { store } = yield* startFlow(Effect.tap(inOrder(step(log, "first"), note(log, "racing"), race), awaitGate))
      yield* Effect.andThen(start(), untilTrue(() => log.includes("racing")))
      store.isDown = true
      yield* Effect.sleep(1_500)
      store.isDown = false
      const result = yield* finish()
      assert.strictEqual(yield* Tenant.transact(readCounter("payments")), result === "paid" ? 1 : 0)
    })
  )

  test(
    "the winner's next activity does not begin until the end of the race is stored",
    Effect.gen(function*() {
      const log: Array<string> = []
      const race = DEADLINES["Effect.timeout"]!(awaitSignal("approval"), 900)
      const { store } = yield* startFlow(shipOrRefund(log, inOrder(note(log, "racing"), race)))
      yield* Effect.andThen(start(), untilTrue(() => log.length > 0))
      store.isDown = true
      yield* Effect.sleep(2_000)
      assert.notInclude(log, "refund")
      store.isDown = false
      assert.strictEqual(yield* finish(), "refund")
    })
  )

  test(
    "a replay registers the compensations of both branches of a named race that has ended",
    Effect.gen(function*() {
      const log: Array<string> = []
      const race = DurableDeferred.raceAll({
        name: "race",
        success: Schema.String,
        error: Schema.String,
        effects: [
          inOrder(undoable(log, "hotel"), awaitSignal("never")),
          inOrder(awaitSignal("go"), undoable(log, "car"))
        ]
      })
      const go = Effect.andThen(untilWaiting("never"), signal("go"))
      yield* replayAtGate(inOrder(race, awaitGate, Effect.fail("refused")), go)
      yield* Effect.flip(finish())
      assert.deepStrictEqual(log, ["hotel", "car", "undo car", "undo hotel"])
    })
  )
})

workflowSuite("order of events", (test) => {
  for (const position of ["first", "second"]) {
    withAndWithoutCache(
      test,
      `a failure of the ${position} branch compensates the steps of the other`,
      (options) =>
        Effect.gen(function*() {
          const log: Array<string> = []
          const branches = [
            inOrder(awaitSignal("payment"), Effect.fail("declined")),
            inOrder(undoable(log, "hotel"), undoable(log, "car"))
          ]
          yield* startFlow(concurrently(...position === "first" ? branches : branches.toReversed()), options)
          yield* Effect.all([start(), untilTrue(() => log.length === 2), untilWaiting("payment"), signal("payment")])
          assert.strictEqual(yield* Effect.flip(Flow.execute({ n: 1 })), "declined")
          assert.deepStrictEqual(log, ["hotel", "car", "undo car", "undo hotel"])
        })
    )
  }

  test(
    "branches that share a variable see the same order in a replay",
    Effect.gen(function*() {
      const orders: Array<string> = []
      const body = Effect.gen(function*() {
        const seen: Array<string> = []
        const branches = [
          step([], "slow", Effect.sleep(600)),
          storedSleep("nap", 300),
          awaitSignal("a"),
          step([], "fast")
        ]
        yield* concurrently(...branches.map((branch) => Effect.flatMap(branch, (name) => note(seen, name))))
        orders.push(String(seen))
        return yield* awaitGate
      })
      yield* replayAtGate(body, Effect.delay(signal("a"), 450))
      yield* finish()
      assert.deepStrictEqual(orders, [orders[0], orders[0]])
      if (!hasRemoteWatches()) assert.strictEqual(orders[0], "fast,nap,a,slow")
    })
  )

  test(
    "a poll in the function has the same answer in a replay",
    Effect.gen(function*() {
      yield* startProcess(Child.toLayer(() => awaitGate))
      const id = yield* Child.execute({ n: 1 }, { discard: true })
      yield* untilResult(Child, 1, "Suspended")
      const poll = Effect.map(Child.poll(id), (result) => Option.getOrThrow(result)._tag)
      yield* replayAtGate(Effect.map(Effect.all([poll, awaitGate, poll]), String))
      yield* Effect.andThen(openGate(Child, 1), Child.execute({ n: 1 }))
      assert.strictEqual(yield* finish(), "Suspended,open,Complete")
    })
  )

  for (const kind of ["signal", "interrupt"]) {
    test(
      `a replay does not repeat the ${kind} that the function has sent`,
      Effect.gen(function*() {
        yield* startProcess(Child.toLayer(() => awaitGate))
        const id = yield* Child.execute({ n: 1 }, { discard: true })
        yield* replayAtGate(Effect.andThen(kind === "signal" ? openGate(Child, 1) : Child.interrupt(id), awaitGate))
        yield* untilResult(Child, 1, "Complete")
        yield* Tenant.transact(Admin.workflows.remove("Child", id))
        yield* Child.execute({ n: 1 }, { discard: true })
        yield* finish()
        yield* openGate(Child, 1, "from the test")
        assert.strictEqual(yield* Child.execute({ n: 1 }), "from the test")
      })
    )
  }

  test(
    "hashes complete in the order of their requests, although Web Crypto finishes them in reverse",
    Effect.gen(function*() {
      const log: Array<string> = []
      const tasks: Array<() => void> = []
      const reversing = makeWebCrypto((task) => (tasks.push(task), void setImmediate(() => tasks.pop()!())))
      const hash = (name: string) => Effect.andThen(Activity.idempotencyKey(name), note(log, name))
      yield* Effect.provideService(startFlow(concurrently(...["a", "b", "c"].map(hash))), WebCrypto, reversing)
      yield* Flow.execute({ n: 1 })
      assert.deepStrictEqual(log, ["a", "b", "c"])
    })
  )

  test(
    "a fallback and a compensation start after the finalizers of a cancelled activity",
    Effect.gen(function*() {
      const log: Array<string> = []
      const cancelled = (name: string) => {
        const rollBack = Effect.andThen(Effect.sleep(20), step(log, `roll back ${name}`))
        const work = Effect.onInterrupt(Effect.andThen(openGate(Flow, 1), Effect.never), () => Effect.ignore(rollBack))
        return step(log, name, work)
      }
      const [first, second] = [Effect.race(cancelled("first"), awaitGate), Effect.forkChild(cancelled("second"))]
      yield* startFlow(
        inOrder(undoable(log, "hold"), first, Effect.as(second, ""), awaitSignal("no"), Effect.fail("no"))
      )
      yield* Effect.all([start(), untilTrue(() => log.includes("second")), signal("no")])
      yield* Effect.flip(Flow.execute({ n: 1 }))
      assert.deepStrictEqual(log, ["hold", "first", "roll back first", "second", "roll back second", "undo hold"])
    })
  )

  test(
    "the following steps wait for a cancelled activity, however long it takes to end",
    Effect.gen(function*() {
      const [log, released] = [[] as Array<string>, Latch.makeUnsafe(false)]
      const stuck = step(log, "stuck", Effect.uninterruptible(Effect.andThen(openGate(Flow, 1), released.await)))
      yield* startFlow(inOrder(Effect.race(stuck, awaitGate), step(log, "a"), step(log, "b"), step(log, "c")))
      yield* Effect.all([start(), untilTrue(() => log.length > 0), Effect.sleep("5 seconds")])
      const before = [...log]
      assert.deepStrictEqual([yield* Effect.andThen(released.open, Flow.execute({ n: 1 })), before], ["c", ["stuck"]])
    })
  )

  test(
    "a workflow can be registered again with other code once its first layer has closed",
    Effect.gen(function*() {
      for (const [n, code] of ["first", "second"].entries()) {
        assert.strictEqual(yield* Effect.provide(Flow.execute({ n }), Flow.toLayer(() => Effect.succeed(code))), code)
      }
    })
  )

  test(
    "the layer of a second workflow with the same name fails, and the first keeps its executions",
    Effect.gen(function*() {
      const { run } = yield* startFlow(Effect.succeed("first"))
      const exit = yield* Effect.exit(run(Layer.build(define("Flow").toLayer(() => Effect.succeed("second")))))
      assert.include(Exit.isFailure(exit) ? Cause.pretty(exit.cause) : "it was built", "Flow")
      assert.deepStrictEqual([yield* run(Flow.execute({ n: 1 })), yield* Flow.execute({ n: 2 })], ["first", "first"])
    })
  )
})
