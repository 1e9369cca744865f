/** Tests what joins workflows to servers: `onEnd`, `interruptTx`, `checkLeaseTx` and the lease timeout of a workflow. */
import { assert } from "@effect/vitest"
import { Clock, Deferred, Effect, Fiber, Layer, Redacted, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { keyOf } from "../../src/internal/workflows/storage/layout.ts"
import { until, untilTrue } from "../support/until.ts"
import * as Support from "./support.ts"
import { type Body, defectOf, define, Gate, increment, startProcess, step, untilResult } from "./support.ts"

const { transact } = Tenant
const Flow = define("Flow")
const Plain = Workflow.make("Plain", { payload: {}, idempotencyKey: () => "" })

class Desk extends DgenServer.Service<Desk>()("Desk", {
  hosted: true,
  state: Schema.Array(Schema.String),
  messages: {
    Ended: DgenServer.cast({ payload: DgenWorkflow.Ended(Flow) }),
    PlainEnded: DgenServer.cast({ payload: DgenWorkflow.Ended(Plain) }),
    JobEnded: DgenServer.cast({ payload: Jobs.Ended(Schema.String) }),
    Read: DgenServer.call({ success: Schema.Array(Schema.String) })
  }
}) {}

const record = ({ outcome }: { readonly outcome: object }, ends: ReadonlyArray<string>) =>
  DgenServer.noReply([...ends, Object.values(outcome).join(" ").trim().slice(0, 30)])

const DeskHost = Desk.layerHost(Desk.behaviour({
  init: Effect.succeed([]),
  handlers: { Ended: record, PlainEnded: record, JobEnded: record, Read: (_, ends) => DgenServer.reply(ends, ends) }
}))

const startTx = (n: number) => DgenWorkflow.startTx(Flow, { n }, { onEnd: Desk.continuation("Ended", { tuid: [n] }) })
const start = (n: number) => Effect.map(transact(startTx(n)), ({ executionId }) => executionId)
const run = (body: (n: number) => Body) => startProcess(Layer.merge(DeskHost, Flow.toLayer(({ n }) => body(n))))

/** The call is queued behind every continuation that has been sent. */
const endsOf = (n: number) => Effect.flatMap(Desk.client({ tuid: [n] }), (desk) => desk.call("Read"))
const endsAfterResult = (n: number) => Effect.andThen(untilResult(Flow, n, "Complete"), endsOf(n))

Support.workflowSuite("continuations", (test) => {
  test(
    "onEnd reports each kind of result once, and removing a finished execution sends nothing",
    Effect.gen(function*() {
      const cases: ReadonlyArray<readonly [Body, string]> = [
        [Effect.as(Effect.sleep("2 seconds"), "late"), "Succeeded late"],
        [Effect.fail("declined"), "Failed declined"],
        [Effect.die(new Error("bug")), "Died bug"],
        [Effect.ensuring(Effect.fail("declined"), Effect.die(new Error("no refund"))), "Died declined; no refund"]
      ]
      yield* run((n) => cases[n]![0])
      for (const [n, [, end]] of cases.entries()) {
        const id = yield* start(n)
        assert.deepStrictEqual(yield* endsAfterResult(n), [end])
        yield* transact(Admin.workflows.remove("Flow", id, { force: true }))
        assert.deepStrictEqual(yield* endsOf(n), [end])
      }
    })
  )

  test(
    "only the first startTx says that it has started the execution, and only its onEnd counts",
    Effect.gen(function*() {
      yield* startProcess(Layer.merge(DeskHost, Plain.toLayer(() => Effect.void)))
      const startFor = (n: number) =>
        DgenWorkflow.startTx(Plain, {}, { onEnd: Desk.continuation("PlainEnded", { tuid: [n] }) })
      const both = yield* transact(Effect.forEach([1, 1], startFor, { concurrency: 2 }))
      assert.sameMembers(both.map(({ started }) => started), [true, false])
      yield* Plain.execute({})
      assert.isFalse((yield* transact(startFor(2))).started)
      assert.deepStrictEqual([yield* endsOf(1), yield* endsOf(2)], [["Succeeded"], []])
    })
  )

  test(
    "interruptTx ends a new or a waiting execution, only if its transaction commits",
    Effect.gen(function*() {
      yield* run(() => DurableDeferred.await(Gate))
      yield* transact(Effect.flatMap(startTx(1), ({ executionId }) => DgenWorkflow.interruptTx(Flow, executionId)))
      const [waiting, spared] = [yield* start(2), yield* start(3)]
      yield* untilResult(Flow, 2, "Suspended")
      assert.isTrue(yield* transact(DgenWorkflow.interruptTx(Flow, waiting)))
      yield* Effect.flip(transact(Effect.andThen(DgenWorkflow.interruptTx(Flow, spared), Effect.fail("rollback"))))
      yield* Support.openGate(Flow, 3)
      const ends = yield* Effect.forEach([1, 2, 3], endsAfterResult)
      assert.deepStrictEqual(ends, [["Interrupted"], ["Interrupted"], ["Succeeded open"]])
      for (const id of [waiting, "0".repeat(32)]) assert.isFalse(yield* transact(DgenWorkflow.interruptTx(Flow, id)))
    })
  )

  test(
    "onEnd reports the removal of an unfinished execution, even if its state row is damaged",
    Effect.gen(function*() {
      yield* run((n) => n === 3 ? Effect.succeed("done") : DurableDeferred.await(Gate))
      for (const n of [1, 2, 3]) {
        const id = yield* start(n)
        yield* untilResult(Flow, n, n === 3 ? "Complete" : "Suspended")
        const damage = withAttempt((tx) =>
          Effect.sync(() => tx.set(keyOf(tx, { workflow: "Flow", id }, "state"), Uint8Array.of(1)))
        )
        if (n > 1) yield* transact(damage)
        yield* transact(Admin.workflows.remove("Flow", id, { force: true }))
      }
      assert.deepStrictEqual(yield* Effect.forEach([1, 2, 3], endsOf), [["Removed"], ["Removed"], ["Succeeded done"]])
    })
  )

  test(
    "an execution that is retried ends again",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* run(() => step(log, "pay", Effect.suspend(() => log.length === 1 ? Effect.fail("down") : Effect.void)))
      const id = yield* start(1)
      yield* untilResult(Flow, 1, "Complete")
      yield* transact(Admin.workflows.retry("Flow", id))
      assert.deepStrictEqual(yield* endsAfterResult(1), ["Failed down", "Succeeded pay"])
    })
  )

  test(
    "a stopped execution sends its continuation only when it is interrupted",
    Effect.gen(function*() {
      const stops = Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => Effect.fail("down"))
      yield* startProcess(Layer.merge(DeskHost, stops))
      const id = yield* start(1)
      yield* untilResult(Flow, 1, "Suspended")
      assert.deepStrictEqual(yield* endsOf(1), [])
      yield* transact(DgenWorkflow.interruptTx(Flow, id, { unsafe: true }))
      assert.deepStrictEqual(yield* endsAfterResult(1), ["Interrupted"])
    })
  )

  test.nightly(
    "onEnd delivers a result of almost 4 MB that follows a step of the same size",
    Effect.gen(function*() {
      const execute = Effect.succeed("x".repeat(3_900_000))
      yield* run(() => Activity.make({ name: "large", success: Schema.String, execute }))
      yield* start(1)
      assert.deepStrictEqual(yield* endsAfterResult(1), [`Succeeded ${"x".repeat(20)}`])
    })
  )

  test(
    "startTx and the deployment check refuse a recipient that cannot receive the end",
    Effect.gen(function*() {
      for (const onEnd of ["Ended", Desk.continuation("JobEnded", { tuid: [1] })]) {
        // @ts-expect-error
        assert.include(yield* defectOf(transact(DgenWorkflow.startTx(Flow, { n: 1 }, { onEnd }))), "onEnd")
      }
      assert.isTrue((yield* transact(startTx(1))).started)
      class Next extends DgenServer.Service<Next>()("Desk", { hosted: true, state: Schema.Null, messages: {} }) {}
      const NextHost = Next.layerHost(Next.behaviour({ init: Effect.succeed(null), handlers: {} }))
      assert.deepStrictEqual(yield* Support.checkWorkflows(DeskHost), [])
      assert.match(
        (yield* Support.checkWorkflows(NextHost)).join(),
        /sends "Ended": the definition has no such message/
      )
    })
  )
})

/** One version of a workflow, and of a server that lists the outcome and the key of each end. */
const billing = <Card>(card: Schema.Codec<Card, string>, value: Card) => {
  const Bill = Workflow.make("Bill", {
    payload: { invoice: Schema.String, card },
    error: Schema.String,
    idempotencyKey: ({ invoice }) => invoice
  })
  const Ends = Schema.Array(Schema.String)
  class Customer extends DgenServer.Service<Customer>()("Customer", {
    hosted: true,
    state: Ends,
    messages: {
      Billed: DgenServer.cast({ payload: DgenWorkflow.Ended(Bill) }),
      Read: DgenServer.call({ success: Ends })
    }
  }) {}
  const host = Customer.layerHost(Customer.behaviour({
    init: Effect.succeed([]),
    handlers: {
      Billed: ({ key = "(absent)", outcome }, ends) => DgenServer.noReply([...ends, `${outcome._tag} ${key}`]),
      Read: (_, ends) => DgenServer.reply(ends, ends)
    }
  }))
  const onEnd = Customer.continuation("Billed", { tuid: ["ada"] })
  const start = (invoice: string) =>
    Effect.map(transact(DgenWorkflow.startTx(Bill, { invoice, card: value }, { onEnd })), (each) => each.executionId)
  const startAndRemove = (invoice: string) =>
    Effect.flatMap(start(invoice), (id) => transact(Admin.workflows.remove("Bill", id, { force: true })))
  const ends = Effect.flatMap(Customer.client({ tuid: ["ada"] }), (customer) => customer.call("Read"))
  return { Bill, host, start, startAndRemove, ends }
}

Support.workflowSuite("the key in a continuation", (test) => {
  const plain = billing(Schema.String, "4242")
  const redacted = billing(Schema.RedactedFromValue(Schema.String), Redacted.make("4242"))

  test(
    "a continuation has the execution's key with every outcome",
    Effect.gen(function*() {
      const bodies = new Map<string, Effect.Effect<void, string>>([
        ["a", Effect.void],
        ["b", Effect.fail("declined")],
        ["c", Effect.die("bug")]
      ])
      const worker = plain.Bill.toLayer(({ invoice }) => bodies.get(invoice) ?? Effect.sleep("1 day"))
      yield* startProcess(Layer.merge(plain.host, worker))
      yield* Effect.forEach(bodies.keys(), plain.start)
      yield* plain.Bill.interrupt(yield* plain.start("d"))
      yield* plain.startAndRemove("e")
      const ends = yield* until(plain.ends, ({ length }) => length === 5)
      assert.sameMembers([...ends], ["Succeeded a", "Failed b", "Died c", "Interrupted d", "Removed e"])
    })
  )

  test(
    "a continuation has the whole key or none",
    Effect.gen(function*() {
      const whole = ["", "日本語…\ufffd", "x".repeat(1_000)]
      const partial = ["x".repeat(1_001), `${"x".repeat(999)}😀`, "lone \ud83d"]
      yield* startProcess(plain.host)
      yield* Effect.forEach([...whole, ...partial], plain.startAndRemove)
      const expected = [...whole, ...partial.map(() => "(absent)")]
      assert.deepStrictEqual(yield* plain.ends, expected.map((key) => `Removed ${key}`))
    })
  )

  test(
    "a redacted payload sends no key, and tools hide the key that an earlier version has sent",
    Effect.gen(function*() {
      const queue = Effect.map(transact(Admin.servers.queue("Customer", ["ada"], { values: true })), JSON.stringify)
      yield* (yield* startProcess(plain.host)).stop
      yield* plain.startAndRemove("old-invoice")
      assert.include(yield* queue, "old-invoice")
      yield* (yield* startProcess(Layer.empty)).run(redacted.startAndRemove("new-invoice"))
      assert.notInclude(yield* queue, "-invoice")
      yield* startProcess(redacted.host)
      assert.deepStrictEqual(yield* redacted.ends, ["Removed old-invoice", "Removed (absent)"])
    })
  )
})

const leasedWrite = transact(Effect.andThen(DgenWorkflow.checkLeaseTx, increment("writes"))).pipe(
  Effect.match({ onSuccess: () => "written", onFailure: ({ _tag }) => _tag })
)

Support.workflowSuite("leases", (test) => {
  test(
    "a workflow is taken over after its own lease timeout, and checkLeaseTx refuses the earlier run",
    Effect.gen(function*() {
      const [log, resumed] = [[] as Array<string>, yield* Deferred.make<void>()]
      const write = Effect.map(leasedWrite, (result) => log.push(result))
      const execute = Effect.uninterruptible(Effect.all([write, Deferred.await(resumed), write], { discard: true }))
      const Quick = Plain.annotate(DgenWorkflow.Limits, { leaseTimeout: "2 seconds" })
      const worker = Quick.toLayer(() => Activity.make({ name: "stream", execute }))
      const first = yield* startProcess(worker, { leaseTimeout: "1 hour" })
      yield* Quick.execute({}, { discard: true })
      yield* untilTrue(() => log.length === 1)
      first.store.isDown = true
      const blockedAt = yield* Clock.currentTimeMillis
      yield* startProcess(worker, { leaseTimeout: "1 hour" })
      yield* untilTrue(() => log.length === 2)
      assert.isBelow((yield* Clock.currentTimeMillis) - blockedAt, 30_000)
      first.store.isDown = false
      yield* Deferred.succeed(resumed, undefined)
      yield* untilTrue(() => log.length === 4)
      assert.deepStrictEqual(log.toSorted(), ["Halt", "written", "written", "written"])
      yield* Quick.execute({})
      assert.strictEqual(yield* transact(Support.readCounter("writes")), 3)
    })
  )

  test(
    "a fenced transaction does not commit if the lease ends after its check",
    Effect.gen(function*() {
      const log: Array<string> = []
      const execute = Effect.uninterruptible(Effect.map(leasedWrite, (result) => void log.push(result)))
      const process = yield* startProcess(Plain.toLayer(() => Activity.make({ name: "stream", execute })))
      const [checked, revoked] = [yield* Deferred.make<void>(), yield* Deferred.make<void>()]
      process.delayRequest("writes", Effect.andThen(Deferred.succeed(checked, undefined), Deferred.await(revoked)))
      const id = yield* Plain.execute({}, { discard: true })
      yield* Deferred.await(checked)
      yield* transact(DgenWorkflow.interruptTx(Plain, id, { unsafe: true }))
      yield* Deferred.succeed(revoked, undefined)
      assert.deepStrictEqual(yield* until(Effect.succeed(log), ({ length }) => length > 0), ["Halt"])
    })
  )

  test(
    "checkLeaseTx refuses a fiber that outlives its activity, and is a defect outside an activity",
    Effect.gen(function*() {
      let leaked: Fiber.Fiber<string>
      const leak = Effect.map(Effect.forkDetach(Effect.delay(leasedWrite, 100)), (fiber) => void (leaked = fiber))
      yield* startProcess(Flow.toLayer(() =>
        Effect.andThen(
          Activity.make({ name: "leak", execute: leak }),
          Activity.make({ name: "join", success: Schema.String, execute: Effect.suspend(() => Fiber.join(leaked)) })
        )
      ))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "Halt")
      assert.include(yield* defectOf(leasedWrite), "checkLeaseTx: use it in an activity")
    })
  )
})
