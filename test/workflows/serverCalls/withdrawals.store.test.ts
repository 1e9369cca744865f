/** Tests what happens to a call whose fiber stops waiting, and when its execution is then listed as unsettled. */
import { assert } from "@effect/vitest"
import { Effect, Latch } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { until } from "../../support/until.ts"
import * as Observe from "../observe.ts"
import { awaitGate, concurrently, Flow, inOrder, start, startFlow, untilStatus } from "../observe.ts"
import { type Body, openGate, step, workflowSuite } from "../support.ts"
import * as Bank from "./bank.ts"
import { AT, bookOf, call, listedOf, makeWorld, outcomeOf, release, startBank, undoable, untilCall } from "./bank.ts"

const { transact } = Tenant

const MISSED = /^the call "a", whose handler may have run.*Effect\.uninterruptible/

/** Interrupts a branch when the gate opens. */
const untilGate = (branch: Body): Body => Effect.raceFirst(branch, awaitGate)

const slowProvider = () => ({ ...makeWorld(), provider: Latch.makeUnsafe(false) })

/** Lets the gate open and then the handler run while no worker does, so that the function misses the reply. */
const missReply = Effect.fnUntraced(function*(body: Body, world = makeWorld()) {
  const worker = yield* startFlow(body)
  yield* Effect.all([start(), untilCall("handler"), worker.stop, openGate(Flow, 1), startBank(world), release])
  yield* startFlow(body)
})

const assertListed = (pattern: RegExp) =>
  Effect.map(listedOf(), (listed) => {
    assert.lengthOf(listed, 1)
    assert.match(listed[0]!, pattern)
  })

workflowSuite("withdrawn calls", (test) => {
  const both = (title: string, body: (options: DgenWorkflow.LayerOptions) => Parameters<typeof test>[1]) =>
    Observe.withAndWithoutCache(test, title, body)

  both(
    "a timeout drops a message that has never run, which creates no server",
    Effect.fnUntraced(function*(options) {
      yield* startFlow(undoable("a", call("Pay", "a", { timeout: 100 })), options)
      assert.deepStrictEqual([yield* outcomeOf(), yield* listedOf()], ["failed: Timeout", []])
      yield* startBank()
      yield* until(transact(Admin.servers.list()), ({ items }) => items.length === 0)
      assert.deepStrictEqual(yield* bookOf(), [])
    })
  )

  test(
    "a timeout of zero or less sends nothing",
    Effect.gen(function*() {
      yield* Effect.all([startBank(), startFlow((timeout) => call("Pay", "a", { timeout }))])
      assert.deepStrictEqual([yield* outcomeOf(0), yield* outcomeOf(-5)], ["failed: Timeout", "failed: Timeout"])
      assert.deepStrictEqual((yield* Observe.detailOf(0)).steps.items, [])
      assert.deepStrictEqual((yield* transact(Admin.servers.list())).items, [])
    })
  )

  test.slow(
    "a reply that precedes the withdrawal counts, although it has come after the timeout",
    Effect.gen(function*() {
      const body = call("Pay", "a", { timeout: "3 seconds" })
      const worker = yield* startFlow(body)
      yield* Effect.all([start(), untilCall("handler"), worker.stop, Effect.sleep("3 seconds"), startBank(), release])
      yield* startFlow(body)
      assert.deepStrictEqual([yield* outcomeOf(), yield* bookOf(), yield* listedOf()], ["paid a", ["a"], []])
    })
  )

  for (const [isLost, outcome] of [[false, "charged a"], [true, "failed: Timeout, may have run"]] as const) {
    test.slow(
      `a timeout awaits a locked handler that ${isLost ? "crashes" : "replies"}`,
      Effect.gen(function*() {
        const world = yield* startBank({ ...slowProvider(), isLost })
        yield* Effect.all([startFlow(call("Charge", "a", { timeout: "3 seconds" })), start()])
        yield* Effect.andThen(Bank.untilOnlyLockIsAwaited, world.provider.open)
        assert.deepStrictEqual([yield* outcomeOf(), world.charges.length], [outcome, 1])
      })
    )
  }

  test(
    "a withdrawn dead letter does nothing when it is requeued",
    Effect.gen(function*() {
      const world = yield* startBank({ ...makeWorld(), bug: "throws" })
      yield* Effect.all([startFlow(untilGate(call("Pay", "a"))), start(), untilCall("requeue"), Observe.finish()])
      world.bug = undefined
      yield* Effect.andThen(Admin.deadLetters.requeueAll(...AT), release)
      assert.deepStrictEqual([yield* bookOf(), yield* Bank.deadLetters, yield* listedOf()], [[], [], []])
    })
  )

  test(
    "a call that has held the lock is awaited again from its requeue on",
    Effect.gen(function*() {
      const world = { ...makeWorld(), isLost: true }
      const stopHost = yield* Bank.startHost(Bank.bankHost(world))
      yield* Effect.all([startFlow(undoable("a", call("Charge", "a"))), start(), untilCall("requeue"), stopHost])
      yield* transact(Admin.deadLetters.requeue(...AT, (yield* Bank.deadLetters)[0]!.id))
      yield* Effect.all([Bank.interrupt(), untilCall("lock"), startBank()])
      assert.deepStrictEqual([yield* outcomeOf(), yield* bookOf()], ["interrupted", ["a"]])
    })
  )

  test(
    "replyTo returns false for an execution that has left, has ended or was removed",
    Effect.gen(function*() {
      const detached = (n: number) => inOrder(Effect.as(Effect.forkDetach(call("Hold", `${n}`)), ""), awaitGate)
      const bodies = [(n: number) => inOrder(untilGate(call("Hold", `${n}`)), Observe.awaitSignal("later")), detached]
      yield* Effect.all([startBank(), startFlow((n) => bodies[n]?.(n) ?? call("Hold", `${n}`))])
      for (const n of [0, 1, 2, 3, 4]) yield* Effect.andThen(start(n), untilCall("replyTo", n))
      yield* Effect.all([openGate(Flow, 0), Observe.finish(1), Bank.interrupt(2), outcomeOf(2)])
      yield* until(Observe.detailOf(0), ({ waits }) => waits.map(({ name }) => name).join() === "later")
      yield* Effect.andThen(transact(Admin.workflows.remove("Flow", "3", { force: true })), release)
      assert.deepStrictEqual([yield* outcomeOf(4), yield* bookOf()], ["held 4", ["4"]])
    })
  )

  test(
    "an execution that is removed and started again does not get the reply of the earlier one",
    Effect.gen(function*() {
      yield* Effect.all([startFlow(call("Pay", "a")), start(), untilCall("handler")])
      yield* Effect.all([transact(Admin.workflows.remove("Flow", "1", { force: true })), start(), untilCall("handler")])
      yield* startBank()
      assert.deepStrictEqual([yield* outcomeOf(), yield* Effect.andThen(release, bookOf())], ["paid a", ["a"]])
    })
  )

  for (const [retry, name] of [[Effect.retry, "Effect.retry"], [Activity.retry, "Activity.retry"]] as const) {
    test(
      `an interrupted call that ${name} makes again gets the success that it has missed`,
      Effect.gen(function*() {
        const attempt = Effect.raceFirst(undoable("a"), Effect.andThen(awaitGate, Effect.fail("late")))
        let attempts = 0
        const body = Effect.suspend(() => {
          attempts = 0
          const once = Effect.suspend(() => attempts++ === 0 ? attempt : undoable("a"))
          return (retry as typeof Effect.retry)(once, { times: 1 })
        })
        yield* missReply(body)
        assert.deepStrictEqual(
          [yield* outcomeOf(), attempts, yield* bookOf(), yield* listedOf()],
          ["paid a", 2, ["a"], []]
        )
      })
    )
  }

  both(
    "an interrupted call that was dropped is sent again",
    Effect.fnUntraced(function*(options) {
      yield* startFlow(inOrder(untilGate(call("Pay", "a")), step([], "between"), call("Pay", "a")), options)
      yield* Effect.all([start(), untilCall("handler"), openGate(Flow, 1)])
      yield* until(Observe.detailOf(), ({ steps }) => steps.items.some(({ name }) => name === "between"))
      yield* startBank()
      assert.deepStrictEqual([yield* outcomeOf(), yield* Effect.andThen(release, bookOf())], ["paid a", ["a"]])
    })
  )

  const changes = {
    payload: call("Pay", "b", { name: "a" }),
    server: call("Pay", "a", { account: "other" }),
    message: call("Hold", "a")
  }
  for (const [what, changed] of Object.entries(changes)) {
    test(
      `an interrupted call that is made again with another ${what} is a reused name`,
      Effect.gen(function*() {
        yield* missReply(inOrder(untilGate(call("Pay", "a")), changed))
        assert.match(
          (yield* untilStatus("stopped")).problem!.message,
          /the call "a" is called again after an interruption/
        )
        assert.deepStrictEqual([yield* bookOf(), yield* bookOf("other")], [["a"], []])
      })
    )
  }

  test(
    "a success that has missed a call's success is unsettled",
    Effect.gen(function*() {
      yield* missReply(untilGate(call("Pay", "a")))
      assert.strictEqual(yield* outcomeOf(), "open")
      yield* assertListed(MISSED)
      assert.include((yield* Observe.detailOf()).unsettled!.advice, "Effect.uninterruptible")
    })
  )

  for (const message of ["Pay", "Charge"] as const) {
    test(
      `a missed refusal of ${message} is not listed, even under withCompensation`,
      Effect.gen(function*() {
        yield* missReply(untilGate(undoable("a", call(message, "a"))), { ...makeWorld(), declined: new Set(["a"]) })
        assert.deepStrictEqual([yield* outcomeOf(), yield* listedOf()], ["open", []])
      })
    )
  }

  test(
    "a success that has interrupted a call whose handler took the lock is unsettled",
    Effect.gen(function*() {
      yield* startBank({ ...makeWorld(), isLost: true })
      yield* Effect.all([startFlow(untilGate(call("Charge", "a"))), start(), untilCall("requeue"), Observe.finish()])
      yield* assertListed(MISSED)
    })
  )

  test(
    "an interrupted call that was held is listed only under withCompensation",
    Effect.gen(function*() {
      yield* Effect.all([
        startBank(),
        startFlow((n) => untilGate(n === 1 ? undoable("a", call("Hold", "a")) : call("Hold", "a")))
      ])
      for (const n of [1, 2]) yield* Effect.all([start(n), untilCall("replyTo", n), Observe.finish(n)])
      yield* assertListed(MISSED)
      assert.deepStrictEqual(yield* listedOf(2), [])
    })
  )

  both(
    "an interrupt awaits a locked handler, and compensates its call only if that is uninterruptible",
    Effect.fnUntraced(function*(options) {
      const world = yield* startBank(slowProvider())
      const charge = (ref: string) => undoable(ref, call("Charge", ref))
      yield* startFlow((n) => inOrder(n === 1 ? charge("a") : Effect.uninterruptible(charge("b")), awaitGate), options)
      for (const n of [1, 2]) {
        yield* Effect.all([
          world.provider.close,
          start(n),
          untilCall("lock", n),
          Bank.interrupt(n),
          untilCall("lock", n)
        ])
        assert.strictEqual(yield* Effect.andThen(world.provider.open, outcomeOf(n)), "interrupted")
      }
      assert.deepStrictEqual([yield* bookOf(), yield* listedOf(2)], [["a", "b", "-b"], []])
      yield* assertListed(MISSED)
    })
  )

  test(
    "an execution that is terminated while it awaits a locked handler names that call",
    Effect.gen(function*() {
      const world = yield* startBank(slowProvider())
      yield* Effect.all([startFlow(undoable("a", call("Charge", "a"))), start(), untilCall("lock")])
      yield* transact(DgenWorkflow.interruptTx(Flow, { key: "1" }, { unsafe: true }))
      yield* Effect.all([untilCall("lock"), Observe.terminate, outcomeOf(), world.provider.open])
      yield* assertListed(MISSED)
    })
  )

  test(
    "a call that has succeeded is listed as a call if a later step under its withCompensation fails",
    Effect.gen(function*() {
      yield* Effect.all([
        startBank(),
        startFlow(undoable("a", inOrder(call("Pay", "a"), Effect.fail("no")))),
        outcomeOf()
      ])
      yield* assertListed(/^the call "a", which has succeeded before a later step/)
    })
  )

  test(
    "a detached fork's open call is listed once after a success, and not at all if a failure withdraws it",
    Effect.gen(function*() {
      const fork = Effect.as(Effect.forkDetach(call("Pay", "a", { timeout: "1 hour" })), "")
      yield* startFlow((n) => inOrder(fork, awaitGate, n === 1 ? Effect.succeed("done") : Effect.fail("no")))
      for (const n of [1, 2]) yield* Effect.all([start(n), untilCall("handler", n), openGate(Flow, n), outcomeOf(n)])
      yield* assertListed(/^the call "a", which a detached fork had not finished/)
      yield* Effect.andThen(startBank(), release)
      assert.deepStrictEqual([yield* listedOf(2), yield* bookOf()], [[], []])
    })
  )

  test(
    "a compensation that is given up withdraws its open call, because the operator may have refunded by hand",
    Effect.gen(function*() {
      const undo = (work: Body) => Flow.withCompensation(Effect.succeed(""), () => Effect.asVoid(Effect.orDie(work)))
      const crash = inOrder(awaitGate, step([], "mail", Effect.die("a bug")))
      const refund = Effect.raceFirst(call("Pay", "refund"), crash)
      yield* startFlow(inOrder(undo(Observe.awaitSignal("later")), undo(refund), Effect.fail("no")))
      yield* Effect.all([start(), untilCall("handler"), openGate(Flow, 1), untilStatus("stopped"), Observe.giveUp])
      yield* Effect.all([Observe.untilWaiting("later"), startBank(), release])
      assert.deepStrictEqual(yield* bookOf(), [])
    })
  )

  /** A compensation whose call nothing interrupts, beside an activity that crashes. An earlier compensation calls too. */
  const stuckRefund = (refund: Body): Body => {
    const undo = (work: Body) => Flow.withCompensation(Effect.succeed(""), () => Effect.asVoid(Effect.orDie(work)))
    const crash = inOrder(awaitGate, step([], "mail", Effect.die("a bug")))
    const stuck = concurrently(Effect.uninterruptible(refund), crash)
    return inOrder(undo(call("Pay", "other")), undo(stuck), Effect.fail("no"))
  }

  for (const [message, waitsFor] of [["Pay", "handler"], ["Pay", "requeue"], ["Hold", "replyTo"]] as const) {
    test(
      `giving up a compensation withdraws its uninterruptible call that waits for ${waitsFor}, even while no worker runs`,
      Effect.gen(function*() {
        const world = makeWorld()
        if (waitsFor === "requeue") world.bug = "throws"
        if (waitsFor !== "handler") yield* startBank(world)
        const body = stuckRefund(call(message, "refund"))
        const worker = yield* startFlow(body)
        yield* Effect.all([start(), untilCall(waitsFor), openGate(Flow, 1), untilStatus("stopped"), worker.stop])
        world.bug = undefined
        yield* Effect.all([Observe.giveUp, startBank(world), Admin.deadLetters.requeueAll(...AT), release])
        assert.deepStrictEqual(yield* bookOf(), [])
        yield* startFlow(body)
        assert.deepStrictEqual([yield* outcomeOf(), yield* bookOf()], ["failed: no", ["other"]])
      })
    )
  }

  test(
    "a compensation that is given up awaits its locked handler, so that an operator cannot settle before that has ended",
    Effect.gen(function*() {
      const world = yield* startBank(slowProvider())
      yield* startFlow(stuckRefund(call("Charge", "refund")))
      yield* Effect.all([start(), untilCall("lock"), openGate(Flow, 1), untilStatus("stopped"), Observe.giveUp])
      assert.isFalse((yield* untilCall("lock")).unsettled!.isReady)
      yield* world.provider.open
      assert.deepStrictEqual([yield* outcomeOf(), yield* bookOf()], ["failed: no", ["refund", "other"]])
    })
  )

  test(
    "giving up a compensation spares the open call of another one",
    Effect.gen(function*() {
      const undo = (work: Body) => Flow.withCompensation(Effect.succeed(""), () => Effect.asVoid(Effect.orDie(work)))
      const fork = Effect.as(Effect.forkDetach(Effect.uninterruptible(call("Hold", "other"))), "")
      const crash = inOrder(awaitGate, step([], "mail", Effect.die("a bug")))
      yield* startBank()
      yield* startFlow(
        inOrder(undo(Observe.awaitSignal("later")), undo(crash), undo(inOrder(step([], "a"), fork)), Effect.fail("no"))
      )
      yield* Effect.all([start(), untilCall("replyTo"), openGate(Flow, 1), untilStatus("stopped"), Observe.giveUp])
      yield* Effect.andThen(Observe.untilWaiting("later"), release)
      assert.deepStrictEqual(yield* bookOf(), ["other"])
    })
  )

  const terminate = Effect.andThen(
    transact(DgenWorkflow.interruptTx(Flow, { key: "1" }, { unsafe: true })),
    Observe.terminate
  )

  test(
    "an operator who settles a terminated execution sees the success of a locked handler that has outlasted it",
    Effect.gen(function*() {
      const world = yield* startBank(slowProvider())
      const worker = yield* startFlow(call("Charge", "a"))
      yield* Effect.all([start(), untilCall("lock"), worker.stop, terminate, startFlow(awaitGate), outcomeOf()])
      yield* Effect.andThen(world.provider.open, release)
      const { call: shown, exit } = (yield* Observe.detailOf()).steps.items[0]!
      assert.deepStrictEqual([yield* bookOf(), exit?.outcome, shown?.waitsFor], [["a"], "succeeded", undefined])
    })
  )

  for (const message of ["Pay", "Hold"] as const) {
    test(
      `a call of ${message} has no effect once its execution is terminated, although no worker has ended that yet`,
      Effect.gen(function*() {
        if (message === "Hold") yield* startBank()
        const worker = yield* startFlow(call(message, "a"))
        yield* Effect.all([start(), untilCall(message === "Hold" ? "replyTo" : "handler"), worker.stop, terminate])
        yield* Effect.andThen(startBank(), release)
        assert.deepStrictEqual(yield* bookOf(), [])
      })
    )
  }

  const forks = {
    "a sibling": (work: Body, rest: Body) => concurrently(work, rest),
    "a fork of uninterruptible code": (work: Body, rest: Body) =>
      Effect.andThen(Effect.uninterruptible(Effect.forkDetach(work)), rest)
  }
  for (const [kind, beside] of Object.entries(forks)) {
    test(
      `a failure awaits the locked call of ${kind} before it compensates`,
      Effect.gen(function*() {
        const world = yield* startBank(slowProvider())
        const log: Array<string> = []
        const ship = Effect.onExit(call("Charge", "ship", { timeout: "1 hour" }), () => Observe.note(log, "shipped"))
        yield* startFlow(inOrder(Observe.undoable(log, "pay"), beside(ship, inOrder(awaitGate, Effect.fail("no")))))
        yield* Effect.all([start(), untilCall("lock"), openGate(Flow, 1), Bank.untilOnlyLockIsAwaited])
        assert.deepStrictEqual(log, ["pay"])
        assert.strictEqual(yield* Effect.andThen(world.provider.open, outcomeOf()), "failed: no")
        assert.strictEqual(log.at(-1), "undo pay")
      })
    )
  }
})
