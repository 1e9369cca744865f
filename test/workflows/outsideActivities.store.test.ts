/** Tests the library's operations in a workflow's function, where every replay would repeat them. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Logger, Schema, Stream } from "effect"
import { Admin, Backend, DgenPersistence, DgenServer, Jobs, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Workflow } from "effect/workflow"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { until } from "../support/until.ts"
import { awaitGate, checkFlow, detailOf, finish, Flow, inOrder, note, replayAtGate, start } from "./observe.ts"
import { startFlow, undoable, untilStatus, untilWaiting } from "./observe.ts"
import { type Body, increment, readCounter, step, UNCACHED, workflowSuite } from "./support.ts"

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
    "compensations and finalizers use the store with a warning",
    Effect.gen(function*() {
      const [till, lines] = [yield* startTill, [] as Array<string>]
      const body = inOrder(
        Flow.withCompensation(step([], "reserve"), () => Effect.orDie(till.call("Charge"))),
        asBody(Workflow.addFinalizer(() => Effect.orDie(till.priorityCast("Tip")))),
        asBody(Effect.addFinalizer(() => asBody(Tenant.transact(increment("writes"))))),
        awaitGate,
        Effect.fail("failed")
      )
      const logger = Logger.layer([Logger.make(({ message }) => void lines.push(String(message)))])
      yield* Effect.provide(replayAtGate(body), logger)
      assert.strictEqual(yield* Effect.flip(finish()), "failed")
      // The scoped finalizer has also run when the first process dropped its run.
      assert.deepStrictEqual([yield* till.state, yield* Tenant.transact(readCounter("writes"))], [2, 2])
      for (const name of ["call", "priorityCast", "Tenant.transact"]) {
        assert.include(lines.join(), `finalizer uses ${name} outside an activity`)
      }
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
