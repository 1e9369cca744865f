/** Tests that a workflow's call gets its one reply, however its server answers and whatever happens to its message. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schedule, Schema } from "effect"
import { Admin, DgenQueue, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { captureLogs } from "../../server/support.ts"
import { until } from "../../support/until.ts"
import {
  concurrently,
  detailOf,
  Flow,
  inOrder,
  start,
  startFlow,
  untilStatus,
  withAndWithoutCache
} from "../observe.ts"
import { defectOf, step, workflowSuite } from "../support.ts"
import * as Bank from "./bank.ts"
import { AT, bookOf, call, deadLetters, makeWorld, outcomeOf, release, startBank, untilCall } from "./bank.ts"

const { transact } = Tenant

workflowSuite("replies to calls", (test) => {
  withAndWithoutCache(
    test,
    "a handler, a lock and replyTo each answer once, from a host without a workflow engine",
    Effect.fnUntraced(function*(options) {
      yield* startBank()
      yield* startFlow(concurrently(inOrder(call("Pay", "a"), call("Charge", "b")), call("Hold", "c")), options)
      yield* Effect.all([start(), until(bookOf(), (book) => book.length === 2), untilCall("replyTo"), release])
      assert.strictEqual(yield* outcomeOf(), "charged b,held c")
      assert.deepStrictEqual(yield* bookOf(), ["a", "b", "c"])
    })
  )

  test(
    "a declared error of a handler or a lock fails the call, and each attempt of Activity.retry sends a new message",
    Effect.gen(function*() {
      const world = yield* startBank()
      world.declined.add("a")
      const accept = Effect.sync(() => world.declined.clear())
      const retried = Activity.retry(Effect.tapError(call("Charge", "a"), () => step([], "accept", accept)), {
        times: 1
      })
      yield* startFlow((n) => n === 1 ? call("Pay", "a") : retried)
      assert.deepStrictEqual([yield* outcomeOf(1), yield* outcomeOf(2)], ["failed: Declined", "charged a"])
      assert.deepStrictEqual([yield* bookOf(), world.charges.length, new Set(world.charges).size], [["a"], 2, 1])
    })
  )

  test(
    "the locked handlers of different calls and executions get different ids",
    Effect.gen(function*() {
      const world = yield* startBank()
      yield* startFlow(inOrder(call("Charge", "a"), call("Charge", "b")))
      yield* Effect.all([outcomeOf(1), outcomeOf(2), transact(DgenWorkflow.removeTx(Flow, "1")), outcomeOf(1)])
      assert.strictEqual(new Set(world.charges).size, 6)
    })
  )

  test(
    "the reply reaches the history while no worker runs, and a call waits for a host",
    Effect.gen(function*() {
      const worker = yield* startFlow(call("Pay", "a"))
      yield* Effect.all([start(), untilCall("handler"), worker.stop, startBank()])
      const { steps } = yield* untilStatus("running")
      assert.deepStrictEqual(steps.items.map(({ exit }) => exit?.outcome), ["succeeded"])
      yield* startFlow(call("Pay", "a"))
      assert.deepStrictEqual([yield* outcomeOf(), yield* bookOf()], ["paid a", ["a"]])
    })
  )

  test(
    "a host that has the message as a cast, and so could never reply, does not handle a call",
    Effect.gen(function*() {
      class Other extends DgenServer.Service<Other>()("Bank", {
        hosted: true,
        state: Schema.Int,
        messages: { Pay: DgenServer.cast({ payload: Schema.String }) }
      }) {}
      const behaviour = Other.behaviour({
        init: Effect.succeed(0),
        handlers: { Pay: (_, n) => DgenServer.noReply(n + 1) }
      })
      yield* Effect.all([startFlow(call("Pay", "a")), start(), untilCall("handler")])
      const stopHost = yield* Bank.startHost(
        Other.layerHost(behaviour, { undecodableGrace: 0, deadLetterThreshold: 1 })
      )
      yield* Effect.andThen(untilCall("requeue"), stopHost)
      assert.match((yield* deadLetters)[0]!.cause, /a workflow has called "Pay", which is not a call of Bank/)
      yield* Effect.all([Admin.deadLetters.requeueAll(...AT), startBank()])
      assert.deepStrictEqual([yield* outcomeOf(), yield* bookOf()], ["paid a", ["a"]])
    })
  )

  test(
    "a full queue makes a call wait, which workflows get shows",
    Effect.gen(function*() {
      class Narrow extends DgenServer.Service<Narrow>()("Narrow", {
        hosted: true,
        maxQueueLength: 1,
        state: Schema.Int,
        messages: { Add: DgenServer.call({ success: Schema.Int }) }
      }) {}
      const add = DgenWorkflow.call({ name: "add", server: Narrow, tuid: ["n"], message: "Add" })
      yield* startFlow(Effect.mapBoth(add, { onSuccess: String, onFailure: Bank.describeError }))
      yield* Effect.all([start(1), untilCall("handler", 1), start(2)])
      assert.deepInclude((yield* untilCall("room", 2)).waits[0]!.call, {
        name: "add",
        definition: "Narrow",
        tag: "Add"
      })
      const behaviour = Narrow.behaviour({
        init: Effect.succeed(0),
        handlers: { Add: (_, n) => DgenServer.reply(n + 1, n + 1) }
      })
      yield* Bank.startHost(Narrow.layerHost(behaviour))
      assert.deepStrictEqual([yield* outcomeOf(1), yield* outcomeOf(2)], ["1", "2"])
    })
  )

  test(
    "the log names a call, and not its step, if it is retried after a timeout before it was sent",
    Effect.gen(function*() {
      class Narrow extends DgenServer.Service<Narrow>()("Narrow", {
        hosted: true,
        maxQueueLength: 1,
        state: Schema.Int,
        messages: { Add: DgenServer.call({ success: Schema.String }) }
      }) {}
      const add = (name: string, timeout?: number) =>
        Effect.mapError(
          DgenWorkflow.call({ name, server: Narrow, tuid: ["n"], message: "Add", timeout }),
          Bank.describeError
        )
      const logs = captureLogs()
      yield* Effect.provide(
        startFlow((n) => n === 1 ? add("first") : Activity.retry(add("add", 50), { times: 1 })),
        logs.layer
      )
      yield* Effect.all([start(), untilCall("handler"), outcomeOf(2)])
      assert.match(logs.lines.join("\n"), /the call "add" failed on attempt 1/)
    })
  )

  test(
    "a server that is not hosted answers, and a handler that stops it counts as run",
    Effect.gen(function*() {
      class Solo extends DgenServer.Service<Solo>()("Solo", {
        state: Schema.Int,
        messages: {
          Ask: DgenServer.call({ success: Schema.String }),
          Stop: DgenServer.call({ success: Schema.String })
        }
      }) {}
      const ask = (message: "Ask" | "Stop") =>
        Effect.catch(
          DgenWorkflow.call({ name: message, server: Solo, message }),
          (e) => Effect.succeed(Bank.describeError(e))
        )
      yield* startFlow(Effect.map(Effect.all([ask("Ask"), ask("Stop")]), String))
      yield* Layer.build(Solo.layer(Solo.behaviour({
        init: Effect.succeed(0),
        handlers: { Ask: (_, n) => DgenServer.reply("yes", n), Stop: (_, n) => DgenServer.stop("enough", n) }
      })))
      assert.strictEqual(yield* outcomeOf(), "yes,ServerStopped, may have run")
    })
  )

  test(
    "a dead letter makes the execution wait, and requeueAll answers it",
    Effect.gen(function*() {
      const world = yield* startBank({ ...makeWorld(), bug: "throws" })
      yield* Effect.all([startFlow(call("Pay", "a")), start(), untilCall("requeue")])
      world.bug = undefined
      assert.deepStrictEqual(yield* Admin.deadLetters.requeueAll(...AT), { requeued: 1, callsLeft: 0 })
      assert.deepStrictEqual([yield* outcomeOf(), yield* bookOf()], ["paid a", ["a"]])
    })
  )

  test(
    "requeueAll leaves a call that has held the lock, and a single requeue repeats it with the same id",
    Effect.gen(function*() {
      const world = yield* startBank({ ...makeWorld(), isLost: true })
      yield* Effect.all([startFlow(call("Charge", "a")), start(), untilCall("requeue")])
      world.isLost = false
      assert.deepStrictEqual(yield* Admin.deadLetters.requeueAll(...AT), { requeued: 0, callsLeft: 1 })
      yield* transact(Admin.deadLetters.requeue(...AT, (yield* deadLetters)[0]!.id))
      assert.strictEqual(yield* outcomeOf(), "charged a")
      assert.deepStrictEqual(world.charges, [world.charges[0], world.charges[0]])
    })
  )

  test(
    "requeueAll leaves the call of an impure handler, which may have run",
    Effect.gen(function*() {
      yield* startBank({ ...makeWorld(), bug: "impure" })
      yield* Effect.all([startFlow(call("Pay", "a")), start(), untilCall("requeue")])
      assert.deepStrictEqual(yield* Admin.deadLetters.requeueAll(...AT), { requeued: 0, callsLeft: 1 })
      yield* Admin.deadLetters.removeAll(...AT)
      assert.strictEqual(yield* outcomeOf(), "failed: MessageRemoved, may have run")
    })
  )

  test(
    "the call of an impure handler may have run while its message still waits in the queue for a fix",
    Effect.gen(function*() {
      yield* Bank.startHost(Bank.bankHost({ ...makeWorld(), bug: "impure" }, {}))
      yield* Effect.andThen(startFlow(call("Pay", "a")), start())
      yield* untilCall("handler")
      const { items } = yield* until(transact(Admin.servers.queue(...AT)), ({ items }) => items[0]!.attempts > 0)
      yield* transact(Admin.messages.remove(...AT, items[0]!.id))
      assert.strictEqual(yield* outcomeOf(), "failed: MessageRemoved, may have run")
    })
  )

  const removals = {
    "Admin.deadLetters.remove": (id: string) => transact(Admin.deadLetters.remove(...AT, id)),
    "Admin.deadLetters.removeAll": () => Admin.deadLetters.removeAll(...AT),
    "DgenQueue.removeDeadLetter": (id: string) => transact(DgenQueue.removeDeadLetter(Bank.Bank.queue(Bank.MAIN), id))
  }
  for (const [name, remove] of Object.entries(removals)) {
    test(
      `${name} fails the call of a dead letter, which may have run only if it has held the lock`,
      Effect.gen(function*() {
        yield* startBank({ ...makeWorld(), bug: "throws", isLost: true })
        yield* startFlow((n) => call(n === 1 ? "Pay" : "Charge", "a"))
        for (const n of [1, 2]) yield* Effect.andThen(start(n), untilCall("requeue", n))
        for (const { id } of yield* deadLetters) yield* remove(id)
        assert.strictEqual(yield* outcomeOf(1), "failed: MessageRemoved")
        assert.strictEqual(yield* outcomeOf(2), "failed: MessageRemoved, may have run")
      })
    )
  }

  test.slow(
    "removing more than a page of dead letters fails every call",
    Effect.gen(function*() {
      const calls = Array.from({ length: 110 }, (_, n) => Effect.flip(call("Pay", `${n}`)))
      yield* startFlow(Effect.map(concurrently(...calls), (all) => [...new Set(all.split(","))].join()))
      yield* start()
      yield* untilCall("handler")
      const { items } = yield* transact(Admin.servers.queue(...AT, { limit: 200 }))
      assert.lengthOf(items, 110)
      for (const { id } of items) yield* transact(Admin.messages.deadLetter(...AT, id))
      yield* Admin.deadLetters.removeAll(...AT)
      assert.strictEqual(yield* outcomeOf(), "MessageRemoved")
    })
  )

  test(
    "a compensation can call, and waits for the requeue of its dead letter",
    Effect.gen(function*() {
      const world = yield* startBank()
      const breakBank = step([], "break", Effect.sync(() => world.bug = "throws"))
      yield* startFlow(inOrder(Bank.undoable("a"), breakBank, Effect.fail("sold out")))
      yield* Effect.andThen(start(), untilCall("requeue"))
      world.bug = undefined
      yield* Admin.deadLetters.requeueAll(...AT)
      assert.deepStrictEqual([yield* outcomeOf(), yield* bookOf()], ["failed: sold out", ["a", "-a"]])
    })
  )

  const mistakes = {
    "a second call with the same name": [
      inOrder(call("Pay", "a"), call("Pay", "a")),
      /the call "a" is called again.*mayHaveRun/,
      ["a"]
    ],
    "Effect.retry around a call": [
      Effect.retry(call("Pay", "no"), Schedule.spaced(10)),
      /the call "no" is called again.*mayHaveRun/,
      []
    ],
    "two parallel calls with one name": [
      concurrently(call("Pay", "a"), call("Pay", "b", { name: "a" })),
      /the call "a" is called again/,
      []
    ],
    "a call with the name of an activity": [
      inOrder(step([], "a"), call("Pay", "a")),
      /the call "a" has the name of an activity/,
      []
    ],
    "an activity with the name of a call": [
      inOrder(call("Pay", "a"), step([], "a")),
      /the activity "a" has the name of a call/,
      ["a"]
    ],
    "a call inside an activity": [
      Activity.make({ name: "outer", success: Schema.String, execute: Effect.orDie(call("Pay", "a")) }),
      /the call "a" is inside the activity "outer"/,
      []
    ]
  } as const
  for (const [mistake, [body, problem, book]] of Object.entries(mistakes)) {
    test(
      `${mistake} stops the execution before it sends that message`,
      Effect.gen(function*() {
        yield* Effect.all([startBank({ ...makeWorld(), declined: new Set(["no"]) }), startFlow(body), start()])
        assert.match((yield* untilStatus("stopped")).problem!.message, problem)
        assert.deepStrictEqual(yield* Effect.andThen(release, bookOf()), book)
      })
    )
  }

  test(
    "a call under another tenant is a defect, and does not reach the server of its workflow's tenant",
    Effect.gen(function*() {
      const other = yield* Layer.build(Tenant.layer([...(yield* Tenant.Tenant).path, "other"]))
      yield* Effect.all([startBank(), startFlow(Effect.provide(call("Pay", "a"), other))])
      assert.match(yield* defectOf(Flow.execute({ n: 1 })), /the call "a".* is used under the tenant .*"other"/)
      assert.deepStrictEqual(yield* Effect.andThen(release, bookOf()), [])
    })
  )

  test(
    "an invalid option or payload is a defect that names it, and sends nothing",
    Effect.gen(function*() {
      const valid = { name: "a", server: Bank.Bank, tuid: ["main"], message: "Pay", payload: "a" }
      const invalid = [
        [{ name: "" }, /"name" of the call "" must be a non-empty string/],
        [{ server: {} }, /"server" of the call "a" must be a class/],
        [{ message: "Close" }, /"message" of the call "a" must be one of the calls of Bank \(Pay, /],
        [{ timeout: "soon" }, /"timeout" of the call "a" must be a duration/],
        [{ timeot: 1 }, /timeot/],
        [{ tuid: [1] }, /InvalidTuid/],
        [{ payload: 1 }, /InvalidPayload/]
      ] as const
      yield* startFlow((n) => Effect.as(Effect.orDie(DgenWorkflow.call({ ...valid, ...invalid[n]![0] } as never)), ""))
      for (const [n, [, problem]] of invalid.entries()) assert.match(yield* defectOf(Flow.execute({ n })), problem)
      assert.deepStrictEqual((yield* transact(Admin.servers.list())).items, [])
      assert.deepInclude((yield* detailOf(6)).steps.items[0], { kind: "call", name: "a" })
    })
  )

  test(
    "interruptTx finds an execution by its key, and refuses anything else in that object",
    Effect.gen(function*() {
      yield* Effect.all([startFlow(call("Pay", "a")), start(), untilCall("handler")])
      for (const target of [{}, { key: 1 }, { key: "1", id: "1" }]) {
        assert.match(yield* defectOf(transact(DgenWorkflow.interruptTx(Flow, target as never))), /InvalidOption/)
      }
      assert.deepStrictEqual([yield* Bank.interrupt(2), yield* Bank.interrupt(1)], [false, true])
      assert.strictEqual(yield* outcomeOf(), "interrupted")
    })
  )
})
