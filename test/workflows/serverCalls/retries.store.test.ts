/** Tests an operator's retry of an execution that has called a server. Without `force`, no payment is lost or doubled. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Latch, Schema } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { until } from "../../support/until.ts"
import { awaitGate, concurrently, detailOf, Flow, inOrder, start, startFlow, untilStatus } from "../observe.ts"
import { type Body, openGate, startProcess, step, workflowSuite } from "../support.ts"
import * as Bank from "./bank.ts"
import { bookOf, call, flaky, listedOf, makeWorld, outcomeOf, release, startBank, untilCall } from "./bank.ts"

const { transact } = Tenant

type Options = Parameters<typeof Admin.workflows.retry>[2]

const retry = (options?: Options) => transact(Admin.workflows.retry("Flow", "1", options))

const refusalOf = (options?: Options) => Effect.map(Effect.flip(retry(options)), ({ message }) => message)

const startRepairable = (body: Body) => startProcess(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => body))

const withBroken = (name: string) => ({ ...makeWorld(), broken: new Set([name]) })

/** Fails in "ship" once the gate opens. */
const ship = (world: Bank.World) => inOrder(awaitGate, flaky(world, "ship"))

const quoteOf = (price: { value: string }) =>
  Activity.make({ name: "quote", success: Schema.String, execute: Effect.sync(() => price.value) })

workflowSuite("retries of calls", (test) => {
  test(
    "a refused call is sent again twice, and what has succeeded beside it is never repeated",
    Effect.gen(function*() {
      const log: Array<string> = []
      const world = { ...makeWorld(), declined: new Set(["a"]) }
      const beside = inOrder(step(log, "mail"), awaitGate, step(log, "letter"))
      yield* Effect.all([startFlow(concurrently(call("Pay", "a", { timeout: "1 hour" }), beside)), start()])
      yield* untilCall("handler")
      const stopHost = yield* Bank.startHost(Bank.bankHost(world))
      yield* Effect.andThen(outcomeOf(), stopHost)
      const plan = yield* retry()
      assert.deepStrictEqual(plan.repeated, [{ kind: "call", name: "a", hasSucceeded: false, isTransaction: false }])
      yield* Effect.all([untilCall("handler"), openGate(Flow, 1)])
      yield* until(detailOf(), ({ steps }) => steps.items.some(({ name }) => name === "letter"))
      yield* Effect.andThen(startBank(world), outcomeOf())
      world.declined.clear()
      assert.deepInclude(yield* retry(), { from: "a", kept: ["mail", "letter"], needsForce: [] })
      assert.deepStrictEqual([yield* outcomeOf(), yield* bookOf(), log], ["paid a,letter", ["a"], ["mail", "letter"]])
    })
  )

  test(
    "if one of five parallel calls is refused, a retry without force pays each once",
    Effect.gen(function*() {
      const refs = [..."abcde"]
      yield* Effect.all([startFlow(concurrently(...refs.map((ref) => call("Pay", ref)))), start()])
      yield* until(detailOf(), ({ waits }) => waits.length === 5)
      const world = yield* startBank({ ...makeWorld(), declined: new Set(["a"]) })
      assert.strictEqual(yield* outcomeOf(), "failed: Declined")
      world.declined.clear()
      yield* Effect.all([retry(), outcomeOf(), release])
      assert.deepStrictEqual([(yield* bookOf()).toSorted(), yield* listedOf()], [refs, []])
    })
  )

  for (const isRepeated of [false, true]) {
    test(
      `a listed call is no longer listed once a retry has ${isRepeated ? "repeated" : "kept"} it and used its success`,
      Effect.gen(function*() {
        const world = { ...withBroken("ship"), provider: Latch.makeUnsafe(false) }
        const charge = inOrder(quoteOf({ value: "1" }), call("Charge", "a"))
        const body = Effect.flatMap(Effect.forkDetach(charge), (fork) => inOrder(ship(world), Fiber.join(fork)))
        yield* Effect.all([startBank(world), startFlow(body), start(), Bank.untilCharging(world), openGate(Flow, 1)])
        yield* Effect.all([Bank.untilOnlyLockIsAwaited, world.provider.open, outcomeOf()])
        assert.lengthOf(yield* listedOf(), 1)
        world.broken.clear()
        yield* retry(isRepeated ? { from: "quote", force: true } : { from: "ship" })
        assert.notInclude(yield* outcomeOf(), "failed")
        assert.deepStrictEqual([world.charges.length, (yield* listedOf()).length], [isRepeated ? 2 : 1, 0])
      })
    )
  }

  test(
    "a listed call stays listed if the retry receives its success, and then fails again",
    Effect.gen(function*() {
      const world = { ...withBroken("ship"), provider: Latch.makeUnsafe(false) }
      const body = Effect.flatMap(
        Effect.forkDetach(call("Charge", "a")),
        (fork) => inOrder(ship(world), Fiber.join(fork), Effect.fail("lost"))
      )
      yield* Effect.all([startBank(world), startFlow(body), start(), Bank.untilCharging(world), openGate(Flow, 1)])
      yield* Effect.all([Bank.untilOnlyLockIsAwaited, world.provider.open, outcomeOf()])
      world.broken.clear()
      yield* retry({ from: "ship" })
      assert.deepStrictEqual(
        [yield* outcomeOf(), yield* bookOf(), (yield* listedOf()).length],
        ["failed: lost", ["a"], 1]
      )
    })
  )

  test(
    "a call whose timeout has ended gets the whole time again",
    Effect.gen(function*() {
      const worker = yield* startFlow(call("Pay", "a", { timeout: 50 }))
      assert.strictEqual(yield* outcomeOf(), "failed: Timeout")
      yield* Effect.all([worker.stop, startFlow(call("Pay", "a", { timeout: "1 hour" }))])
      assert.deepStrictEqual((yield* retry()).repeated.map(({ kind }) => kind), ["call"])
      yield* Effect.andThen(untilCall("handler"), startBank())
      assert.deepStrictEqual([yield* outcomeOf(), yield* Effect.andThen(release, bookOf())], ["paid a", ["a"]])
    })
  )

  test(
    "a success whose sending is kept stays, although a sibling's failure has made the function miss it",
    Effect.gen(function*() {
      const world = yield* startBank({ ...withBroken("ship"), provider: Latch.makeUnsafe(false) })
      yield* startFlow(concurrently(Bank.undoable("a", call("Charge", "a", { timeout: "1 hour" })), ship(world)))
      yield* Effect.all([
        start(),
        untilCall("lock"),
        openGate(Flow, 1),
        Bank.untilOnlyLockIsAwaited,
        world.provider.open
      ])
      assert.deepStrictEqual([yield* outcomeOf(), (yield* listedOf()).length], ["failed: ship", 1])
      world.broken.clear()
      assert.deepInclude(yield* retry(), { from: "ship", kept: ["a"] })
      assert.deepStrictEqual([yield* outcomeOf(), world.charges.length, yield* listedOf()], ["charged a,ship", 1, []])
    })
  )

  test(
    "a success stays if it began before the first discarded result",
    Effect.gen(function*() {
      const world = yield* startBank(withBroken("ship"))
      yield* Effect.all([startRepairable(concurrently(flaky(world, "ship"), call("Pay", "a"))), start()])
      yield* Effect.andThen(untilStatus("stopped"), release)
      world.broken.clear()
      yield* retry()
      assert.deepStrictEqual([yield* outcomeOf(), yield* Effect.andThen(release, bookOf())], ["ship,paid a", ["a"]])
    })
  )

  test(
    "a success after a discarded result needs force in every retry, and is then sent with its new payload",
    Effect.gen(function*() {
      const world = yield* startBank(withBroken("ship"))
      const price = { value: "100" }
      const pay = Effect.flatMap(quoteOf(price), (amount) => call("Pay", amount, { name: "pay", timeout: "1 hour" }))
      yield* Effect.andThen(startFlow(inOrder(pay, flaky(world, "ship"))), outcomeOf())
      for (const value of ["120", "140"]) {
        price.value = value
        const refusal = yield* refusalOf({ from: "quote" })
        assert.match(refusal, /A call has succeeded or may have run.*: "pay"/)
        assert.notInclude(refusal, "activityTx")
        assert.notInclude((yield* retry({ from: "quote", force: true })).kept, "pay")
        yield* outcomeOf()
      }
      assert.deepStrictEqual(yield* bookOf(), ["100", "120", "140"])
    })
  )

  test(
    "a retry from a call that has succeeded needs force, and keeps the id of its locked handler",
    Effect.gen(function*() {
      const world = yield* startBank(withBroken("ship"))
      yield* Effect.andThen(startFlow(inOrder(call("Charge", "a"), flaky(world, "ship"))), outcomeOf())
      assert.match(yield* refusalOf({ from: "a" }), /A call has succeeded or may have run/)
      yield* Effect.andThen(retry({ from: "a", force: true }), outcomeOf())
      assert.deepStrictEqual(world.charges, [world.charges[0], world.charges[0]])
    })
  )

  test(
    "a withdrawn call is sent again without force only if its handler has not run",
    Effect.gen(function*() {
      const world = withBroken("ship")
      yield* Effect.all([
        startFlow(concurrently(call("Hold", "a"), flaky(world, "ship", Effect.ignore(world.provider.await))))
      ])
      const failAt = (wait: string) =>
        Effect.all([
          until(detailOf(), ({ steps }) => steps.items.some(({ call }) => call?.waitsFor === wait)),
          world.provider.open,
          outcomeOf(),
          world.provider.close
        ])
      yield* Effect.all([world.provider.close, start(), failAt("handler"), retry(), startBank(), failAt("replyTo")])
      assert.match(yield* refusalOf(), /A call has succeeded or may have run/)
      world.broken.clear()
      yield* Effect.all([world.provider.open, retry({ force: true }), untilCall("replyTo"), release])
      assert.deepStrictEqual([yield* outcomeOf(), yield* bookOf()], ["held a,ship", ["a"]])
    })
  )

  for (const isReached of [true, false]) {
    test(
      `a discarded open call needs force, and goes on with its old server${
        isReached ? "" : ". It is listed if the function passes it"
      }`,
      Effect.gen(function*() {
        const world = yield* startBank(withBroken("ship"))
        const price = { value: "main" }
        const hold = (account: string) => account === "none" ? awaitGate : call("Hold", "a", { account })
        yield* startRepairable(Effect.flatMap(quoteOf(price), (account) => concurrently(hold(account), ship(world))))
        yield* Effect.all([start(), untilCall("replyTo"), openGate(Flow, 1), untilStatus("stopped")])
        world.broken.clear()
        price.value = isReached ? "other" : "none"
        assert.match(yield* refusalOf({ from: "quote" }), /A call has no reply yet.*: "a"/)
        yield* retry({ from: "quote", force: true })
        if (isReached) yield* Effect.andThen(untilCall("replyTo"), release)
        assert.strictEqual(yield* outcomeOf(), isReached ? "held a,ship" : "open,ship")
        assert.lengthOf(yield* listedOf(), isReached ? 0 : 1)
        assert.lengthOf((yield* transact(Admin.servers.list())).items, 1)
      })
    )
  }

  test.slow(
    "an open call that is answered before a worker has applied a large cut is not sent again",
    Effect.gen(function*() {
      const world = yield* startBank(withBroken("ship"))
      const many = Array.from({ length: 300 }, (_, n) => step([], `${n}`))
      const body = inOrder(step([], "first"), concurrently(...many), concurrently(call("Hold", "a"), ship(world)))
      const worker = yield* startRepairable(body)
      yield* Effect.all([start(), untilCall("replyTo"), openGate(Flow, 1), untilStatus("stopped"), worker.stop])
      world.broken.clear()
      yield* Effect.all([retry({ from: "first", force: true }), release, startRepairable(body)])
      assert.deepStrictEqual([yield* outcomeOf(), yield* Effect.andThen(release, bookOf())], ["held a,ship", ["a"]])
    })
  )

  test(
    "a call that refunds after the failure refuses a retry, even with force",
    Effect.gen(function*() {
      const world = yield* startBank(withBroken("ship"))
      yield* startFlow(inOrder(call("Pay", "a"), Effect.tapError(flaky(world, "ship"), () => call("Pay", "refund"))))
      yield* outcomeOf()
      assert.match(yield* refusalOf({ force: true }), /Began after the failure.*: "refund"/)
    })
  )

  for (const message of ["Pay", "Hold"] as const) {
    test(
      `resume after a sibling's defect ${
        message === "Pay" ? "sends a dropped call again" : "stops before it repeats a held call"
      }`,
      Effect.gen(function*() {
        const world = withBroken("look")
        if (message === "Hold") yield* startBank(world)
        const dies = Effect.suspend(() => world.broken.has("look") ? Effect.die("a bug") : Effect.void)
        const body = concurrently(call(message, "a"), inOrder(awaitGate, step([], "look", dies)))
        yield* startProcess(Flow.annotate(Workflow.CaptureDefects, false).toLayer(() => body))
        yield* Effect.all([start(), untilCall(message === "Hold" ? "replyTo" : "handler"), openGate(Flow, 1)])
        yield* untilStatus("failed")
        world.broken.clear()
        yield* transact(Admin.workflows.resume("Flow", "1"))
        if (message === "Pay") yield* Effect.andThen(untilCall("handler"), startBank(world))
        else {
          assert.match((yield* untilStatus("stopped")).problem!.message, /the call "a" was withdrawn.*--force/)
          yield* Effect.all([retry({ from: "a", force: true }), untilCall("replyTo"), release])
        }
        yield* Effect.andThen(untilStatus("succeeded"), release)
        assert.deepStrictEqual(yield* bookOf(), ["a"])
      })
    )
  }
})
