/** Tests that a repair applies only to the state that an operator has seen, and that the tools show that state. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Latch, Layer } from "effect"
import { Admin, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { until } from "../support/until.ts"
import { failOnce, retry } from "./controlled.ts"
import {
  awaitGate,
  awaitSignal,
  Child,
  detailOf,
  Flow,
  giveUp,
  inOrder,
  request,
  signal,
  start,
  startFlow,
  untilReady,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { Gate, increment, readCounter, startProcess, step, workflowSuite } from "./support.ts"

const { workflows } = Admin

const COMMANDS = ["giveUp", "interrupt", "remove", "resume", "retry", "settle", "terminate"] as const

const assertAllRefused = Effect.fnUntraced(function*(fingerprint: string) {
  for (const command of COMMANDS) {
    const call = Effect.asVoid(workflows[command]("Flow", "1", { fingerprint }) as ReturnType<typeof workflows.resume>)
    assert.include((yield* Effect.flip(Tenant.transact(call))).message, "has changed meanwhile", command)
  }
})

const untilFailing = (name: string, count = 1) =>
  until(
    detailOf(),
    ({ failures, status }) =>
      status === "stopped" && failures.some((each) => each.name === `${name}/compensate` && each.count >= count)
  )

const soldOut = Effect.fail("sold out")
const down = step([], "ship", Effect.fail("down"))
const closed = Effect.die(new Jobs.PermanentFailure({ cause: "closed" }))

workflowSuite("what an operator has confirmed", (test) => {
  test(
    "giveUp is refused if another compensation has failed meanwhile, and not if the same one has failed again",
    Effect.gen(function*() {
      let isBankUp = false
      const refund = Effect.suspend(() => isBankUp ? Effect.void : Effect.fail("bank down"))
      const reserve = request([], "reserve", { undo: Effect.fail("stock down") })
      yield* startFlow(inOrder(reserve, request([], "charge", { undo: refund }), soldOut))
      const [, ofCharge] = yield* Effect.all([start(), untilFailing("charge")])
      isBankUp = true
      yield* Tenant.transact(workflows.resume("Flow", "1"))
      const { fingerprint } = yield* untilFailing("reserve")
      yield* assertAllRefused(ofCharge.fingerprint)
      assert.isUndefined((yield* detailOf()).unsettled)
      yield* Effect.andThen(Tenant.transact(workflows.resume("Flow", "1")), untilFailing("reserve", 2))
      const { givenUp } = yield* Tenant.transact(workflows.giveUp("Flow", "1", { fingerprint }))
      assert.deepStrictEqual(givenUp, [`the compensation of "reserve"`])
    })
  )

  test(
    "giveUp is refused once the refund has succeeded, while the next compensation is still in progress",
    Effect.gen(function*() {
      let isBankUp = false
      const log: Array<string> = []
      const released = Latch.makeUnsafe()
      const refund = Effect.suspend(() => isBankUp ? Effect.void : Effect.fail("bank down"))
      const reserve = request(log, "reserve", { undo: released.await })
      yield* startFlow(inOrder(reserve, request([], "charge", { undo: refund }), soldOut))
      const [, { fingerprint }] = yield* Effect.all([start(), untilFailing("charge")])
      isBankUp = true
      yield* Tenant.transact(workflows.resume("Flow", "1"))
      yield* until(Effect.succeed(log), () => log.includes("undo reserve"))
      assert.isUndefined((yield* detailOf()).problem)
      yield* assertAllRefused(fingerprint)
      assert.include((yield* Effect.flip(giveUp)).message, "no failed compensation")
      yield* released.open
      assert.isUndefined((yield* untilStatus("failed")).unsettled)
      assert.deepStrictEqual(log, ["reserve", "undo reserve"])
    })
  )

  test(
    "a command is refused after a retry that has failed again, and for a new execution with the same id",
    Effect.gen(function*() {
      yield* startFlow(down)
      const [, first] = yield* Effect.all([start(), untilStatus("failed")])
      const [, second] = yield* Effect.all([retry(), untilStatus("failed")])
      yield* assertAllRefused(first.fingerprint)
      yield* Tenant.transact(workflows.remove("Flow", "1", { fingerprint: second.fingerprint }))
      yield* Effect.all([start(), untilStatus("failed"), assertAllRefused(first.fingerprint)])
    })
  )

  test(
    "ordinary progress does not refuse an interrupt, but the execution's end refuses a forced removal",
    Effect.gen(function*() {
      yield* startFlow(inOrder(awaitSignal("paid"), awaitGate))
      const [, { fingerprint }] = yield* Effect.all([start(), untilWaiting("paid")])
      yield* Effect.andThen(signal("paid"), untilWaiting(Gate.name))
      assert.isTrue(yield* Tenant.transact(workflows.interrupt("Flow", "1", { fingerprint })))
      yield* untilStatus("interrupted")
      yield* Effect.flip(Tenant.transact(workflows.remove("Flow", "1", { fingerprint, force: true })))
    })
  )

  test(
    "retryAll leaves out the executions that have failed since failedBefore",
    Effect.gen(function*() {
      yield* startFlow(down)
      yield* Effect.all([Effect.flip(Flow.execute({ n: 1 })), Effect.flip(Flow.execute({ n: 2 }))])
      const failedBefore = (yield* detailOf(2)).updatedAt.epochMilliseconds + 1
      yield* Effect.all([Effect.sleep(20), retry(), untilStatus("failed"), Effect.flip(Flow.execute({ n: 3 }))])
      assert.include(yield* workflows.retryAll("Flow", { failedBefore }), { retried: 1, refused: 0 })
    })
  )

  test(
    "settleAll skips an execution whose request could still arrive when the list was read",
    Effect.gen(function*() {
      yield* startFlow(inOrder(request([], "charge", { undo: closed }), soldOut))
      yield* Effect.all([start(), untilStatus("stopped"), giveUp])
      const listedBefore = (yield* untilStatus("failed")).updatedAt.epochMilliseconds + 5
      yield* untilReady()
      assert.deepStrictEqual(yield* workflows.settleAll("Flow", { listedBefore }), { settled: 0, skipped: 1 })
      const now = yield* Clock.currentTimeMillis
      assert.include(yield* workflows.settleAll("Flow", { listedBefore: now + 60_000 }), { settled: 1 })
    })
  )

  test(
    "a failing refund is shown with its next attempt, and keeps its error after giveUp",
    Effect.gen(function*() {
      yield* startFlow(inOrder(request([], "charge", { undo: Effect.fail("bank down") }), soldOut))
      const [, { failures: [failing] }] = yield* Effect.all([start(), untilFailing("charge")])
      assert.include(failing!.error, "bank down")
      assert.isAbove(failing!.nextAttemptAt!.epochMilliseconds, failing!.lastFailedAt.epochMilliseconds)
      const [, { failures }] = yield* Effect.all([giveUp, untilStatus("failed")])
      assert.include(failures[0], { error: failing!.error, hasEnded: true, nextAttemptAt: undefined })
    })
  )

  test(
    "a retry from a committed transaction, or from a step before it, needs force",
    Effect.gen(function*() {
      const book = DgenWorkflow.activityTx({ name: "book", execute: Effect.asVoid(increment("book")) })
      yield* startFlow(inOrder(step([], "quote"), Effect.as(book, ""), step([], "ship", failOnce())))
      yield* Effect.flip(Flow.execute({ n: 1 }))
      for (const from of ["book", "quote"]) {
        assert.include(yield* Effect.flip(retry({ from })) as Effect.Effect<object>, { reason: "committed" })
      }
      yield* Effect.andThen(retry({ from: "book", force: true }), Flow.execute({ n: 1 }))
      assert.strictEqual(yield* Tenant.transact(readCounter("book")), 2)
    })
  )

  test(
    "the retry of a parent is refused until its failed child is retried",
    Effect.gen(function*() {
      const ship = step([], "ship", failOnce())
      yield* startProcess(Layer.merge(Flow.toLayer(() => Child.execute({ n: 1 })), Child.toLayer(() => ship)))
      yield* Effect.flip(Flow.execute({ n: 1 }))
      assert.include(yield* Effect.flip(retry()) as Effect.Effect<object>, { reason: "failedChild" })
      assert.include(yield* workflows.retryAll("Flow"), { retried: 0, refused: 1 })
      yield* Effect.andThen(Tenant.transact(workflows.retry("Child", "1")), Child.execute({ n: 1 }))
      assert.strictEqual(yield* Effect.andThen(retry(), Flow.execute({ n: 1 })), "ship")
    })
  )
})
