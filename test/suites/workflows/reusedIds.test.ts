/** Tests that an execution inherits nothing from a removed or expired execution with the same id. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Admin, DgenPersistence, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { DurableQueue } from "effect/workflow"
import { until } from "../../support/until.ts"
import { awaitGate, Child, finish, Flow, inOrder, start, startFlow, untilStatus, untilWaiting } from "./observe.ts"
import { countRows, openGate, startProcess, workflowSuite } from "./support.ts"

const Mails = DurableQueue.make({
  name: "mails",
  payload: { to: Schema.String },
  success: Schema.String,
  idempotencyKey: () => "only"
})

const withQueues = Layer.provide(Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue))
const startMailer = startProcess(withQueues(DurableQueue.worker(Mails, ({ to }) => Effect.succeed(to))))

/** Starts a process and an execution that waits for a mail. */
const startSender = (to: string, options?: DgenWorkflow.LayerOptions) =>
  Effect.tap(
    startProcess(withQueues(Flow.toLayer(() => DurableQueue.process(Mails, { to }))), options),
    Effect.andThen(start(), untilStatus("suspended"))
  )

const executionId = Flow.executionId({ n: 1 })
const remove = Effect.flatMap(executionId, (id) => Tenant.transact(Admin.workflows.remove("Flow", id, { force: true })))
const expire = Effect.andThen(
  Effect.flatMap(executionId, (id) => Flow.interrupt(id)),
  until(countRows, (rows) => rows === 0)
)

workflowSuite("reused ids", (test) => {
  for (const [how, end] of [["a removed", remove], ["an expired", expire]] as const) {
    test(
      `a new execution replaces the pending queue element of ${how} one`,
      Effect.gen(function*() {
        const old = yield* startSender("old", { retention: "1 second" })
        yield* Effect.all([end, old.stop, Effect.sleep(2), startSender("new"), startMailer])
        assert.strictEqual(yield* Flow.execute({ n: 1 }), "new")
      })
    )
  }

  test(
    "the result of a queue element is not stored after its execution was removed",
    Effect.gen(function*() {
      const Elements = Jobs.make(["PersistedQueue", "DurableQueue/mails"], { data: Schema.Unknown })
      yield* Effect.all([startSender("old"), remove, startMailer])
      yield* until(Tenant.transact(Elements.list({ state: "finished" })), ({ items }) => items.length === 1)
      assert.strictEqual(yield* countRows, 0)
    })
  )

  test(
    "a new execution does not receive the result of a child that only a removed one has started",
    Effect.gen(function*() {
      yield* startProcess(Child.toLayer(() => awaitGate))
      const old = yield* startFlow(Child.execute({ n: 1 }))
      yield* Effect.all([start(), untilWaiting("Child"), remove, old.stop])
      yield* Effect.all([startFlow(inOrder(awaitGate, Child.execute({ n: 1 }))), start(), untilWaiting("gate")])
      yield* Effect.all([openGate(Child, 1, "old"), untilStatus("succeeded", 1, Child), untilWaiting("gate")])
      yield* Effect.all([Tenant.transact(DgenWorkflow.removeTx(Child, "1")), openGate(Child, 1, "new")])
      assert.strictEqual(yield* finish(), "new")
    })
  )
})
