/** Tests the idempotency keys that executions pass to other systems. */
import { assert } from "@effect/vitest"
import { Effect, Random, Schema } from "effect"
import { Admin, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { until } from "../support/until.ts"
import { awaitGate, concurrently, finish, Flow, inOrder, note, replayAtGate, startFlow } from "./observe.ts"
import { startProcess, step, workflowSuite } from "./support.ts"

const execute = Flow.execute({ n: 1 })

/** An order whose first shipment fails. Its provider acts once for each key. */
const makeShop = () => {
  const requests = new Map<string, string>()
  let shipments = 0
  const request = (name: string) =>
    step([], name, Effect.map(DgenWorkflow.idempotencyKey(name), (key) => requests.set(key, name)))
  const order = inOrder(
    Flow.withCompensation(request("charge"), () => Effect.asVoid(Effect.orDie(request("refund")))),
    step([], "ship", Effect.suspend(() => shipments++ === 0 ? Effect.fail("down") : Effect.void))
  )
  return { order, request, ledger: () => [...requests.values()] }
}

workflowSuite("keys for other systems", (test) => {
  test(
    "a key and Random differ between two tenants that run the same payload, and Effect's own key does not",
    Effect.gen(function*() {
      const { ledger, request } = makeShop()
      const body = inOrder(
        request("charge"),
        concurrently(Effect.map(Random.next, String), Activity.idempotencyKey("a"))
      )
      const bill = Effect.scoped(Effect.flatMap(startFlow(body), ({ run }) => run(execute)))
      const other = Tenant.layer([...(yield* CurrentTenant).path, "other"])
      const [first, second] = [(yield* bill).split(","), (yield* Effect.provide(bill, other)).split(",")]
      assert.notStrictEqual(first[0], second[0])
      assert.strictEqual(first[1], second[1])
      assert.deepStrictEqual(ledger(), ["charge", "charge"])
    })
  )

  test(
    "a refunded order is charged again after a removal",
    Effect.gen(function*() {
      const { ledger, order } = makeShop()
      yield* Effect.andThen(startFlow(order), Effect.flip(execute))
      yield* Tenant.transact(Admin.workflows.remove("Flow", yield* Flow.executionId({ n: 1 })))
      assert.strictEqual(yield* execute, "ship")
      assert.deepStrictEqual(ledger(), ["charge", "refund", "charge"])
    })
  )

  test(
    "an execution that a retry of the same job starts after its removal keeps its keys",
    Effect.gen(function*() {
      const [{ ledger, order }, results] = [makeShop(), [] as Array<string>]
      const Orders = Jobs.make("orders", { data: Schema.Null })
      const removing = Effect.tapError(execute, () => Tenant.transact(DgenWorkflow.removeTx(Flow, "1")))
      yield* startFlow(order)
      yield* startProcess(Orders.layerWorker(() => Effect.map(removing, (result) => void results.push(result))))
      yield* Tenant.transact(Orders.add("a", null))
      yield* until(Effect.succeed(results), ({ length }) => length > 0)
      assert.deepStrictEqual([results, ledger()], [["ship"], ["charge", "refund"]])
    })
  )

  test(
    "an execution that a requeued job starts after its removal has new keys",
    Effect.gen(function*() {
      const { ledger, order } = makeShop()
      const Orders = Jobs.make("orders", { data: Schema.Null, maxAttempts: 1 })
      yield* startFlow(order)
      yield* startProcess(Orders.layerWorker(() => Effect.asVoid(execute)))
      yield* Tenant.transact(Orders.add("a", null))
      assert.strictEqual((yield* Orders.awaitEnd("a")).state, "dead")
      yield* Tenant.transact(Effect.andThen(DgenWorkflow.removeTx(Flow, "1"), Orders.requeue("a")))
      assert.strictEqual((yield* Orders.awaitEnd("a")).state, "finished")
      assert.deepStrictEqual(ledger(), ["charge", "refund", "charge"])
    })
  )

  test(
    "an activity that has refunded its own charge gets a new key in its next attempt",
    Effect.gen(function*() {
      const { ledger, order } = makeShop()
      yield* startFlow(Activity.retry(step([], "order", order as Effect.Effect<string>), { times: 1 }))
      yield* execute
      assert.deepStrictEqual(ledger(), ["charge", "refund", "charge"])
    })
  )

  test(
    "an activity that has refunded its charge at a timeout gets a new key in its next attempt",
    Effect.gen(function*() {
      const [keys, refunded] = [[] as Array<string>, [] as Array<string>]
      const charge = Effect.tap(DgenWorkflow.idempotencyKey("charge"), (key) => note(keys, key))
      const order = inOrder(
        Flow.withCompensation(charge, (key) => Effect.asVoid(note(refunded, key))),
        Effect.suspend(() => refunded.length === 0 ? Effect.never : Effect.succeed(""))
      )
      const limited = Effect.timeout(step([], "order", order as Effect.Effect<string>), 500)
      yield* Effect.andThen(startFlow(Effect.orDie(Activity.retry(limited, { times: 5 }))), execute)
      assert.notInclude(refunded, keys.at(-1))
    })
  )

  test(
    "resume does not ship an order that was refunded after an uncaptured defect",
    Effect.gen(function*() {
      const { order } = makeShop()
      yield* startProcess(Flow.annotate(Workflow.CaptureDefects, false).toLayer(() => Effect.orDie(order)))
      yield* Effect.exit(execute)
      assert.isFalse(yield* Tenant.transact(Admin.workflows.resume("Flow", yield* Flow.executionId({ n: 1 }))))
    })
  )

  test(
    "a name has one key in the function, in each attempt of an activity and in a replay",
    Effect.gen(function*() {
      const keys: Array<string> = []
      const collect = Effect.map(DgenWorkflow.idempotencyKey("charge"), (key) => String(keys.push(key)))
      // The function adds a key in its run and in its replay, so the third key is that of the activity's first attempt.
      const charge = Effect.flatMap(collect, (count) => count === "3" ? Effect.fail("down") : Effect.void)
      yield* replayAtGate(inOrder(collect, awaitGate, Activity.retry(step([], "charge", charge), { times: 1 })))
      yield* finish()
      assert.deepStrictEqual([keys.length, new Set(keys).size], [4, 1])
    })
  )
})
