/** Tests promises and the library's operations in a workflow's function, where every replay would repeat them. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema, Stream } from "effect"
import { Admin, Backend, DgenPersistence, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Workflow } from "effect/workflow"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { until, untilTrue } from "../support/until.ts"
import { interrupt } from "./controlled.ts"
import {
  awaitGate,
  checkFlow,
  concurrently,
  detailOf,
  finish,
  Flow,
  giveUp,
  inOrder,
  note,
  replayAtGate,
  start,
  storeAsOlderRelease
} from "./observe.ts"
import { startFlow, undoable, untilStatus, untilWaiting } from "./observe.ts"
import { type Body, increment, openGate, readCounter, step, UNCACHED, workflowSuite } from "./support.ts"

class Till extends DgenServer.Service<Till>()("Till", {
  state: Schema.Int,
  events: Schema.Int,
  messages: { Charge: DgenServer.call(), Tip: DgenServer.cast() }
}) {}

const startTill = Till.start(
  Till.behaviour({
    init: Effect.succeed(0),
    handlers: { Charge: (_, n) => DgenServer.reply(undefined, n + 1), Tip: (_, n) => DgenServer.noReply(n + 1) }
  }),
  { tuid: ["till"] }
)

const Mails = Jobs.make("mails", { data: Schema.Null })

type Operation = Effect.Effect<unknown, unknown, any>

/** The process of a workflow has the services that the operations need. */
const asBody = (operation: Operation) => Effect.as(Effect.orDie(operation), "done") as Effect.Effect<string>

const mail = (log: Array<string>) => Effect.promise(async () => (log.push("mail"), "sent"))

/** Runs one execution for each body, and asserts that all of them stop with the advice to use an activity. */
const assertStopped = Effect.fnUntraced(function*(bodies: ReadonlyArray<Body>) {
  const process = yield* startFlow((n) => bodies[n]!)
  yield* Effect.forEach(bodies, (_, n) => start(n))
  for (const n of bodies.keys()) {
    const { problem, status } = yield* until(detailOf(n), ({ status }) => !["running", "suspended"].includes(status))
    assert.strictEqual(status, "stopped", `case ${n}`)
    assert.match(problem!.message, /outside an activity.*Activity\.make/, `case ${n}`)
  }
  return process
})

workflowSuite("operations outside activities", (test) => {
  test(
    "every operation on the store stops the execution before it has an effect",
    Effect.gen(function*() {
      const [till, client] = [yield* startTill, yield* Till.client({ tuid: ["till"] })]
      const withBackend = Effect.provideService(Backend.Backend, yield* Backend.Backend)
      const other = [...(yield* CurrentTenant).path, "other"]
      const operations: ReadonlyArray<Operation> = [
        client.call("Charge"),
        client.cast("Tip"),
        client.castAll([["Tip"]]),
        client.castLater("Tip", { delay: 1 }),
        client.cancelTimer("a"),
        client.emit(1),
        client.state,
        Stream.runHead(client.changes),
        Stream.runHead(client.events()),
        till.call("Charge"),
        till.priorityCall("Charge"),
        till.priorityCast("Tip"),
        till.stop(),
        till.kill,
        Tenant.transact(increment("writes")),
        Mails.accept({ timeout: 0 }),
        Admin.jobs.removeAll("mails", { state: "pending" }),
        withBackend(Effect.provide(Effect.void, Tenant.layer(other))),
        withBackend(Tenant.remove(other))
      ]
      yield* Tenant.transact(Mails.add("a", null))
      yield* assertStopped(operations.map(asBody))
      yield* till.call("Charge")
      assert.deepStrictEqual([yield* till.state, yield* Tenant.transact(readCounter("writes"))], [1, 0])
      assert.strictEqual((yield* Mails.accept({ timeout: 0 }))._tag, "Some")
      assert.isFalse(yield* Tenant.remove(other))
    })
  )

  test(
    "a function cannot catch or outrun the refusal, and compensates only when an operator gives it up",
    Effect.gen(function*() {
      const [till, log] = [yield* startTill, [] as Array<string>]
      const charge = asBody(till.call("Charge"))
      const forked = asBody(Effect.forkChild(charge, { startImmediately: true }))
      const bodies: ReadonlyArray<Body> = [
        Effect.catchCause(charge, () => step(log, "caught")),
        Effect.uninterruptible(charge),
        Effect.race(charge, Effect.succeed("won")),
        asBody(Effect.timeoutOption(charge, 1)),
        forked,
        asBody(Effect.timeoutOption(Effect.onInterrupt(awaitGate, () => Effect.asVoid(charge)), 1)),
        inOrder(forked, Effect.fail("failed")),
        inOrder(asBody(Effect.forkDetach(charge)), step(log, "next")),
        inOrder(Effect.ensuring(Effect.succeed(""), charge), step(log, "next")),
        Effect.uninterruptible(Effect.catchCause(charge, () => charge))
      ]
      const compensated = Flow.withCompensation(step([], "reserve"), () => Effect.asVoid(note(log, "release")))
      yield* assertStopped(bodies.map((body) => inOrder(compensated, body)))
      assert.deepStrictEqual([log, yield* till.state], [[], 0])
      for (const n of [0, 1, 4]) {
        yield* Tenant.transact(Admin.workflows.terminate("Flow", yield* start(n)))
        yield* untilStatus("interrupted", n)
      }
      assert.deepStrictEqual([log, yield* till.state], [[], 0])
    })
  )

  test(
    "the deployment check finds the call, and code that moves it into an activity charges once",
    Effect.gen(function*() {
      const [till, log] = [yield* startTill, [] as Array<string>]
      const charge = asBody(till.call("Charge"))
      const faulty = inOrder(undoable(log, "reserve"), charge)
      yield* (yield* assertStopped([faulty])).stop
      assert.include((yield* checkFlow(faulty)).join(), `uses call outside an activity, after the activity "reserve"`)
      yield* startFlow(inOrder(undoable(log, "reserve"), step(log, "charge", charge), awaitGate), UNCACHED)
      yield* Effect.andThen(untilWaiting("gate", 0), finish(0))
      assert.deepStrictEqual([log, yield* till.state], [["reserve", "charge"], 1])
    })
  )

  test(
    "the refusal of a call in Effect.onError names that place, and an activity there calls once",
    Effect.gen(function*() {
      const till = yield* startTill
      const refund = asBody(till.call("Charge"))
      const failWith = (cleanup: Body) => Effect.onError(Effect.fail("failed"), () => Effect.ignore(cleanup))
      yield* (yield* assertStopped([failWith(refund)])).stop
      assert.include((yield* detailOf(0)).problem!.message, "Effect.onError")
      yield* Effect.andThen(startFlow(failWith(step([], "refund", refund))), untilStatus("failed", 0))
      assert.strictEqual(yield* till.state, 1)
    })
  )

  test(
    "a compensation that works outside an activity dies before that work, and the others run",
    Effect.gen(function*() {
      const [till, log] = [yield* startTill, [] as Array<string>]
      const body = inOrder(
        undoable(log, "first"),
        Flow.withCompensation(step([], "reserve"), () => Effect.ignoreCause(till.call("Charge"))),
        asBody(Workflow.addFinalizer(() => Effect.asVoid(mail(log)))),
        asBody(Effect.addFinalizer(() => asBody(Tenant.transact(increment("writes"))))),
        awaitGate,
        Effect.fail("failed")
      )
      // The first process drops its run, which closes the function's scope.
      const process = yield* replayAtGate(body)
      const { problem } = yield* Effect.andThen(openGate(Flow, 1), untilStatus("stopped"))
      assert.match(problem!.message, /each of these 3, .* has died: .*it uses Tenant.transact outside an activity/)
      yield* Effect.all([process.stop, startFlow(body), giveUp])
      assert.strictEqual(yield* Effect.flip(Flow.execute({ n: 1 })), "failed")
      assert.deepStrictEqual([yield* till.state, yield* Tenant.transact(readCounter("writes"))], [0, 0])
      assert.deepStrictEqual(log, ["first", "undo first"])
    })
  )

  test(
    "a clean-up that awaits a promise after an interrupt is reported like a compensation that has died",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startFlow(inOrder(undoable(log, "first"), Effect.onInterrupt(awaitGate, () => mail(log))), UNCACHED)
      yield* Effect.all([start(), untilWaiting("gate"), interrupt])
      assert.match(
        (yield* untilStatus("stopped")).problem!.message,
        /a clean-up .* has died: .*awaits a promise.*before you deploy/
      )
      yield* Effect.andThen(giveUp, untilStatus("interrupted"))
      assert.deepStrictEqual(log, ["first", "undo first"])
    })
  )

  test(
    "a promise stays refused in later runs, until a deploy moves it into an activity or an interrupt compensates",
    Effect.gen(function*() {
      const log: Array<string> = []
      // Both activities end in one commit, so the promise does not follow the last event of the history.
      const around = (work: Body) => (n: number) =>
        inOrder(
          n === 0 ? Effect.succeed("") : undoable(n === 2 ? log : [], "reserve"),
          concurrently(inOrder(step([], "render"), Effect.orDie(Effect.timeout(work, "1 hour"))), step([], "other"))
        )
      const faulty = around(mail(log))
      yield* (yield* assertStopped([0, 1, 2].map(faulty))).stop
      assert.include((yield* checkFlow(faulty(1))).join(), `outside an activity, after the activity "render"`)
      const again = yield* startFlow(faulty)
      yield* untilTrue(() => again.counts.runs >= 3)
      yield* Tenant.transact(Admin.workflows.interrupt("Flow", "2"))
      yield* Effect.andThen(untilStatus("interrupted", 2), again.stop)
      assert.deepStrictEqual(log.splice(0), ["reserve", "undo reserve"])
      yield* startFlow(around(step([], "mail", mail(log))))
      yield* Effect.forEach([0, 1], (n) => Flow.execute({ n }))
      assert.deepStrictEqual(log, ["mail", "mail"])
    })
  )

  test(
    "an execution that an earlier run has taken past a promise goes on to its end",
    Effect.gen(function*() {
      const log: Array<string> = []
      const around = (work: Body) =>
        inOrder(work, awaitGate, work, asBody(Workflow.addFinalizer(() => Effect.ignore(work))))
      yield* replayAtGate(around(Effect.succeed("")), Effect.void, around(mail(log)))
      yield* finish()
      assert.lengthOf(log, 3)
    })
  )

  test(
    "an execution that an older release has started awaits its promise, and its compensation calls a server",
    Effect.gen(function*() {
      const [till, log] = [yield* startTill, [] as Array<string>]
      const charge = Flow.withCompensation(step([], "charge"), () => Effect.orDie(till.call("Charge")))
      yield* replayAtGate(
        inOrder(charge, awaitGate, mail(log), Effect.fail("sold out")),
        Effect.andThen(untilWaiting("gate"), storeAsOlderRelease())
      )
      yield* Effect.andThen(openGate(Flow, 1), untilStatus("failed"))
      assert.deepStrictEqual([log, yield* till.state], [["mail"], 1])
    })
  )

  test(
    "a promise that a deploy adds before a request in progress does not stop the replay",
    Effect.gen(function*() {
      const log: Array<string> = []
      const pay = (answer: Effect.Effect<string>) =>
        asBody(DgenWorkflow.compensable({
          name: "pay",
          success: Schema.String,
          send: () => Effect.andThen(note(log, "send"), answer),
          find: () => Effect.succeedNone,
          compensate: () => Effect.void
        }))
      const old = yield* startFlow(pay(Effect.never), { shutdownGrace: 0 })
      yield* Effect.all([start(), untilTrue(() => log.length > 0), old.stop])
      yield* Effect.andThen(startFlow(inOrder(mail(log), pay(Effect.succeed("paid")))), untilStatus("succeeded"))
      assert.deepStrictEqual(log, ["send", "mail", "send"])
    })
  )

  test(
    "a promise is refused after an operator's retry too",
    Effect.gen(function*() {
      const log: Array<string> = []
      const order = (ship: Effect.Effect<void, string>) =>
        inOrder(step([], "charge"), mail(log), step([], "ship", ship))
      const old = yield* startFlow(inOrder(step([], "charge"), step([], "ship", Effect.fail("down"))))
      yield* Effect.all([start(), untilStatus("failed"), old.stop, startFlow(order(Effect.void))])
      yield* Effect.andThen(Tenant.transact(Admin.workflows.retry("Flow", "1")), untilStatus("stopped"))
      assert.isEmpty(log)
    })
  )

  test(
    "an activity can use a client and a context that the function has obtained",
    Effect.gen(function*() {
      const till = yield* startTill
      yield* replayAtGate(asBody(Effect.gen(function*() {
        const [client, context] = [yield* Till.client({ tuid: ["till"] }), yield* Effect.context<never>()]
        yield* step([], "charge", asBody(Effect.provideContext(client.call("Charge"), context)))
        yield* awaitGate
      })))
      assert.deepStrictEqual([yield* finish(), yield* till.state], ["done", 1])
    })
  )

  test(
    "an offer to a persisted queue that was made outside the function is recorded",
    Effect.gen(function*() {
      const queue = yield* PersistedQueue.make({ name: "mails", schema: Schema.Int })
      yield* Effect.andThen(replayAtGate(inOrder(asBody(queue.offer(1)), awaitGate)), finish())
      assert.lengthOf((yield* Tenant.transact(Admin.jobs.list(["PersistedQueue", "mails"]))).items, 1)
    }).pipe(Effect.provide(Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)))
  )
})
