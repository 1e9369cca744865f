/** Tests `DgenWorkflow.removeTx`. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Admin, DgenPersistence, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { DurableQueue } from "effect/workflow"
import * as Bytes from "../../src/internal/base/encoding/bytes.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import {
  awaitSignal,
  Child,
  concurrently,
  detailOf,
  Flow,
  inOrder,
  signal,
  start,
  startFlow,
  storedSleep,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { countRows, define, startProcess, step, workflowSuite } from "./support.ts"

const remove = (n = 1, workflow = Flow) => Tenant.transact(DgenWorkflow.removeTx(workflow, String(n)))

/** Returns the rows of the tenant that contain one of the texts. */
const findRows = (...texts: ReadonlyArray<string>) =>
  Tenant.transact(withAttempt((tx) =>
    Effect.map(
      tx.getRange(tx.prefix, Bytes.concat(tx.prefix, Uint8Array.of(255))),
      (rows) =>
        rows.map(({ key, value }) => Bytes.toLatin1(Bytes.concat(key, value)))
          .filter((row) => texts.some((text) => row.includes(text)))
    )
  ))

const Leaf = define("Leaf")

class Desk extends DgenServer.Service<Desk>()("Desk", {
  state: Schema.Null,
  messages: { Restart: DgenServer.call({ payload: Schema.Int, success: Schema.String }) }
}) {}

const desk = Desk.behaviour({
  init: Effect.succeed(null),
  handlers: {
    Restart: (n, state) =>
      DgenWorkflow.removeTx(Flow, String(n)).pipe(
        Effect.tap(() => DgenWorkflow.startTx(Flow, { n })),
        Effect.match({ onSuccess: String, onFailure: ({ reason }) => reason }),
        Effect.map((outcome) => DgenServer.reply(outcome, state))
      )
  }
})

workflowSuite("removal", (test) => {
  test(
    "no row of the execution, its descendants or its queue elements is left, and a new start runs them all again",
    Effect.gen(function*() {
      const log: Array<string> = []
      const Mails = DurableQueue.make({
        name: "mails",
        payload: { to: Schema.String },
        success: Schema.String,
        idempotencyKey: () => "only"
      })
      const children = concurrently(Child.execute({ n: 1 }), Child.execute({ n: 2 }))
      yield* startProcess(
        Layer.mergeAll(
          Flow.toLayer(() =>
            Effect.andThen(inOrder(awaitSignal("secret"), children), DurableQueue.process(Mails, { to: "secret" }))
          ),
          Child.toLayer(() => inOrder(step(log, "child"), Leaf.execute({ n: 1 }))),
          Leaf.toLayer(() => step(log, "leaf")),
          DurableQueue.worker(Mails, () => Effect.sync(() => (log.push("mail"), "sent")))
        ).pipe(Layer.provide(PersistedQueue.layer), Layer.provide(DgenPersistence.layerPersistedQueue))
      )
      const ids = yield* Effect.forEach([Flow, Child, Leaf], (workflow) => workflow.executionId({ n: 1 }))
      for (let round = 0; round < 2; round++) {
        yield* Effect.all([signal("secret"), Flow.execute({ n: 1 })])
        assert.sameMembers(log.splice(0), ["child", "child", "leaf", "mail"])
        assert.deepStrictEqual([yield* remove(), yield* remove()], [true, false])
        assert.deepStrictEqual([yield* findRows("secret", ...ids), yield* countRows], [[], 0])
      }
    })
  )

  test(
    "a handler removes and starts a key in one commit, and the signals and timers of the old execution are gone",
    Effect.gen(function*() {
      const log: Array<string> = []
      let timeout = 1_500
      yield* startFlow(() =>
        inOrder(step(log, "open"), Effect.raceFirst(awaitSignal("go"), storedSleep("late", timeout)), Effect.fail("no"))
      )
      const client = yield* Desk.start(desk, { tuid: ["desk"] })
      assert.strictEqual(yield* client.call("Restart", 1), "false")
      yield* untilWaiting("go")
      assert.strictEqual(yield* client.call("Restart", 1), "unfinished")
      yield* Effect.all([signal("go"), untilStatus("failed"), signal("unused")])
      timeout = 3_600_000
      assert.strictEqual(yield* client.call("Restart", 1), "true")
      yield* Effect.all([untilWaiting("go"), Effect.sleep(1_600)])
      const { status, steps } = yield* detailOf()
      assert.deepStrictEqual([status, log], ["suspended", ["open", "open"]])
      assert.sameMembers(steps.items.map(({ name }) => name), ["open", "late"])
      yield* Effect.all([signal("go"), untilStatus("failed")])
    })
  )

  test(
    "a signal that arrives after the removal is erased by another removal, also by that of an operator",
    Effect.gen(function*() {
      yield* startFlow(awaitSignal("secret"))
      const id = yield* Flow.executionId({ n: 1 })
      yield* Effect.all([signal("secret"), Flow.execute({ n: 1 }), remove(), signal("secret")])
      assert.isNotEmpty(yield* findRows("secret"))
      assert.isFalse(yield* remove())
      assert.deepStrictEqual(yield* findRows("secret", id), [])
      yield* Effect.all([signal("secret"), Tenant.transact(Admin.workflows.remove("Flow", id))])
      assert.deepStrictEqual(yield* findRows("secret", id), [])
    })
  )

  test(
    "a child stays if another parent has it, or if the removed parent has only joined it",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startProcess(Child.toLayer(({ n }) => step(log, `child ${n}`)))
      yield* startFlow(inOrder(Child.execute({ n: 1 }), Child.execute({ n: 2 })))
      yield* Effect.all([Child.execute({ n: 1 }), Flow.execute({ n: 1 }), Flow.execute({ n: 2 }), remove(1)])
      assert.strictEqual((yield* detailOf(2, Child)).parents.length, 1)
      assert.deepStrictEqual(yield* findRows(yield* Flow.executionId({ n: 1 })), [])
      yield* Effect.all([remove(2), Flow.execute({ n: 1 })])
      assert.deepStrictEqual(log, ["child 1", "child 2"])
    })
  )

  test(
    "an unfinished child that a parent has only joined does not prevent that parent's removal",
    Effect.gen(function*() {
      yield* startProcess(Child.toLayer(() => awaitSignal("never")))
      yield* startFlow(Child.execute({ n: 1 }, { discard: true }))
      const [id] = yield* Effect.all([start(1), Flow.execute({ n: 1 }), Flow.execute({ n: 2 })])
      yield* Tenant.transact(Admin.workflows.remove("Flow", id))
      assert.isTrue(yield* remove(2))
      yield* untilStatus("suspended", 1, Child)
    })
  )

  test(
    "an unfinished child or a waiting parent is named, and nothing changes even if the caller commits",
    Effect.gen(function*() {
      const [first, second] = [Child.execute({ n: 1 }), Child.execute({ n: 2 }, { discard: true })]
      const parent = yield* startFlow((n) => n === 1 ? inOrder(first, second) : Child.execute({ n: 2 }))
      yield* startProcess(Child.toLayer(({ n }) => n === 1 ? Effect.succeed("") : awaitSignal("never")))
      const id = yield* Flow.execute({ n: 1 })
      yield* untilStatus("suspended", 2, Child)
      const rows = yield* countRows
      const error = yield* Tenant.transact(Effect.flip(DgenWorkflow.removeTx(Flow, "1")))
      assert.include(error.message, `workflow "Child", execution "${id}" cannot be removed: it has not finished`)
      assert.strictEqual(yield* countRows, rows)
      yield* Effect.all([start(2), untilWaiting("Child", 2), parent.stop])
      yield* Effect.all([Tenant.transact(Admin.workflows.interrupt("Child", id)), untilStatus("interrupted", 2, Child)])
      assert.deepInclude(yield* Effect.flip(remove(2, Child)), { id, reason: "parent" })
    })
  )
})
