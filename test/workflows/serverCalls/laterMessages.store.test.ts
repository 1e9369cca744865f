/** Tests that a call whose name has sent a message before takes account of that message. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import * as Observe from "../observe.ts"
import { awaitGate, awaitSignal, concurrently, Flow, inOrder, signal, start, startFlow } from "../observe.ts"
import { type Body, openGate, startProcess, step, UNCACHED, workflowSuite } from "../support.ts"
import * as Bank from "./bank.ts"
import { bookOf, call, flaky, listedOf, makeWorld, outcomeOf, release, startBank, untilCall } from "./bank.ts"

const { untilStatus, untilWaiting } = Observe

const retry = (options?: Parameters<typeof Admin.workflows.retry>[2]) =>
  Tenant.transact(Admin.workflows.retry("Flow", "1", options))

/** Runs `payment` beside a step that stops the execution once the gate opens. Each suspension leads to a replay. */
const startBesideShipping = (world: Bank.World, payment: Body) => {
  world.broken.add("ship")
  const body = inOrder(step([], "first"), concurrently(payment, inOrder(awaitGate, flaky(world, "ship"))))
  return Effect.andThen(
    startProcess(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => body), UNCACHED),
    start()
  )
}

const stopWhileQueued = Effect.all([untilCall("handler"), openGate(Flow, 1), untilStatus("stopped")])

const twice = (attempt: Body): Body =>
  Activity.retry(Effect.tapError(attempt, () => awaitSignal("again")), { times: 1 })

workflowSuite("later messages of a call", (test) => {
  const repetitions = {
    "an interrupted call": (first: Body, second: Body) => inOrder(Effect.raceFirst(first, awaitGate), second),
    "an earlier attempt": (first: Body, second: Body) =>
      Activity.retry(Effect.flatMap(Activity.CurrentAttempt, (attempt) => attempt === 1 ? first : second), { times: 1 })
  }
  for (const [earlier, repeat] of Object.entries(repetitions)) {
    test(
      `a call that times out may have run if ${earlier} of its name has held the lock`,
      Effect.gen(function*() {
        const stopHost = yield* Bank.startHost(Bank.bankHost({ ...makeWorld(), isLost: true }))
        yield* startFlow((n) => repeat(call("Charge", "a"), call("Charge", "a", { timeout: n === 1 ? 20 : 0 })))
        for (const n of [1, 2]) yield* Effect.andThen(start(n), untilCall("requeue", n))
        yield* stopHost
        if (earlier === "an earlier attempt") yield* Admin.deadLetters.removeAll(...Bank.AT)
        else yield* Effect.all([openGate(Flow, 1), openGate(Flow, 2)])
        for (const n of [1, 2]) assert.strictEqual(yield* outcomeOf(n), "failed: Timeout, may have run")
      })
    )
  }

  /** Refuses the first attempt, stops the execution while the second is queued, and forces a retry from before both. */
  const retryOpenAttempt = Effect.fnUntraced(function*(world: Bank.World, payment: Body) {
    world.declined.add("a")
    const stopHost = yield* Bank.startHost(Bank.bankHost(world))
    yield* startBesideShipping(world, payment)
    yield* Effect.all([untilWaiting("again"), stopHost, signal("again"), stopWhileQueued])
    world.broken.clear()
    yield* Effect.andThen(retry({ from: "first", force: true }), untilCall("handler"))
  })

  test(
    "a forced retry goes on with the open call of a later attempt, and does not send the first attempt beside it",
    Effect.gen(function*() {
      const world = makeWorld()
      yield* retryOpenAttempt(world, twice(call("Pay", "a")))
      yield* startBank()
      assert.strictEqual(yield* outcomeOf(), "paid a,ship")
      assert.deepStrictEqual([yield* Effect.andThen(release, bookOf()), yield* listedOf()], [["a"], []])
    })
  )

  test(
    "if that open call is refused, the next attempt and the next retry each send one new message",
    Effect.gen(function*() {
      const world = makeWorld()
      yield* retryOpenAttempt(world, inOrder(twice(call("Charge", "a")), awaitSignal("end")))
      yield* Effect.andThen(startBank(world), untilStatus("stopped"))
      assert.lengthOf(world.charges, 3)
      world.declined.clear()
      yield* Effect.all([retry(), untilWaiting("end"), signal("end")])
      assert.strictEqual(yield* outcomeOf(), "end,ship")
      assert.deepStrictEqual([yield* bookOf(), world.charges.length, yield* listedOf()], [["a"], 4, []])
    })
  )

  test(
    "a forced retry goes on with the open call of an earlier attempt",
    Effect.gen(function*() {
      const world = makeWorld()
      const look = Effect.flatMap(
        Activity.CurrentAttempt,
        (attempt) => step([], "look", world.broken.has("look") && attempt === 1 ? Effect.fail("no") : Effect.void)
      )
      yield* Effect.all([
        startBesideShipping(world, Activity.retry(inOrder(look, call("Pay", "a")), { times: 1 })),
        stopWhileQueued
      ])
      world.broken = new Set(["look"])
      yield* Effect.all([retry({ from: "first", force: true }), untilCall("handler"), startBank()])
      assert.strictEqual(yield* outcomeOf(), "paid a,ship")
      assert.deepStrictEqual([yield* Effect.andThen(release, bookOf()), yield* listedOf()], [["a"], []])
    })
  )

  test(
    "an open call whose time is over after a forced retry is withdrawn",
    Effect.gen(function*() {
      const world = makeWorld()
      let millisLeft = 3_600_000
      const time = Activity.make({ name: "time", success: Schema.Int, execute: Effect.sync(() => millisLeft) })
      const pay = Effect.flatMap(time, (timeout) => Effect.catch(call("Pay", "a", { timeout }), Effect.succeed))
      yield* Effect.all([startBesideShipping(world, Effect.tap(pay, awaitSignal("end"))), stopWhileQueued])
      world.broken.clear()
      millisLeft = -1
      yield* Effect.all([
        retry({ from: "first", force: true }),
        untilWaiting("end"),
        startBank(),
        release,
        signal("end")
      ])
      assert.deepStrictEqual([yield* outcomeOf(), yield* bookOf(), yield* listedOf()], ["Timeout,ship", [], []])
    })
  )
})
