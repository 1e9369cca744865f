/** The dashboard's HTTP API for workflows. */
import { assert } from "@effect/vitest"
import { Effect, Latch, Layer } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { define } from "../../workflows/support.ts"
import { dashboard } from "../admin/requests.ts"
import { mountDashboard, MUTATION_HEADERS, serveAndSignIn, test } from "./support.ts"
import { seedOrder, seedPayments, seedSales, untilStatus } from "./workflowFixture.ts"

test(
  "the dashboard lists executions, shows their steps with redaction, and interrupts and removes them",
  Effect.gen(function*() {
    const { childId, id } = yield* seedOrder
    const { mutate, query } = yield* serveAndSignIn({ values: true })
    assert.deepStrictEqual((yield* query("workflows.types")).json.items.map(({ name }: any) => name), [
      "Order",
      "Shipment"
    ])
    const { items: executions } = (yield* query("workflows.list?workflow=Order&status=suspended")).json
    assert.deepStrictEqual(executions.map((row: any) => row.id), [id])
    assert.notInclude((yield* query(`workflows.get?workflow=Order&id=${id}`)).text, "hunter2")
    const { json, text } = yield* query(`workflows.steps?workflow=Order&id=${id}`)
    assert.notInclude(text, "hunter2")
    assert.sameDeepMembers(
      json.items.map(({ exit, name }: any) => [name, exit?.outcome]),
      [["charge", "failed"], ["charge", "succeeded"], ["Shipment", undefined]]
    )
    assert.deepInclude((yield* query(`workflows.get?workflow=Shipment&id=${childId}`)).json.parents[0], { id })
    assert.strictEqual((yield* query("workflows.list?status=dead")).status, 400)
    assert.include((yield* query("workflows.list?workflow=order")).text, "The closest existing name is")
    const change = (verb: string) =>
      Effect.map(mutate({ operation: `workflows.${verb}`, workflow: "Order", id }), ({ status }) => status)
    assert.deepStrictEqual(
      [yield* change("remove"), yield* change("resume"), yield* change("interrupt")],
      [409, 200, 200]
    )
    yield* Effect.all([untilStatus("Order", id, "interrupted"), untilStatus("Shipment", childId, "interrupted")])
    assert.deepStrictEqual([yield* change("remove"), yield* change("remove")], [200, 404])
  })
)

test(
  "a child's step has its idempotency key, unless its payload has a secret",
  Effect.gen(function*() {
    const { id: order } = yield* seedOrder
    const [Parent, Parcel] = [define("Parent"), define("Parcel")]
    const worker = Parent.toLayer(() =>
      Effect.as(Effect.forEach([1041, 1042], (n) => Parcel.execute({ n }), { concurrency: 2 }), "")
    )
    yield* Layer.build(Layer.provide(worker, DgenWorkflow.layer()))
    const { executionId: id } = yield* Tenant.transact(DgenWorkflow.startTx(Parent, { n: 1 }))
    yield* untilStatus("Parent", id, "suspended")
    const request = yield* mountDashboard({ path: "/admin", authorize: () => Effect.succeed(true) })
    const readKeys = Effect.fnUntraced(function*(operation: string, execution: string) {
      const response = yield* request(`/admin/api/workflows.${operation}?${execution}`)
      const { items, waits }: any = yield* Effect.promise(() => response.json())
      return (items ?? waits).filter(({ kind }: any) => kind === "child").map((step: any) => step.childIdempotencyKey)
    })
    for (const operation of ["steps", "get"]) {
      assert.sameMembers(yield* readKeys(operation, `workflow=Parent&id=${id}`), ["1041", "1042"])
      assert.deepStrictEqual(yield* readKeys(operation, `workflow=Order&id=${order}`), [undefined])
    }
  })
)

test(
  "the dashboard's unsafe interrupt ends an activity in progress, and resume is not offered during a run",
  Effect.gen(function*() {
    const Stuck = Workflow.make("Stuck", { payload: {}, idempotencyKey: () => "" })
    const started = Latch.makeUnsafe()
    const worker = Stuck.toLayer(() =>
      Activity.make({ name: "wait", execute: Effect.andThen(started.open, Effect.never) })
    )
    yield* Layer.build(Layer.provide(worker, DgenWorkflow.layer()))
    const { executionId: id } = yield* Tenant.transact(DgenWorkflow.startTx(Stuck, {}))
    yield* started.await
    const { mutate, query } = yield* serveAndSignIn()
    assert.isFalse((yield* query(`workflows.get?workflow=Stuck&id=${id}`)).json.canResume)
    yield* mutate({ operation: "workflows.interrupt", workflow: "Stuck", id, unsafe: true })
    yield* untilStatus("Stuck", id, "interrupted")
  })
)

for (const [operation, sale] of [["workflows.giveUp", "dead"], ["workflows.terminate", "hanging"]] as const) {
  test(
    `${operation} needs its own permission, is audited, and shows the keys without the payload's secret`,
    Effect.gen(function*() {
      const { keys, ...ids } = yield* seedSales
      const post = Effect.fnUntraced(function*(allowed: string, id: string) {
        const request = yield* mountDashboard({
          authorize: (access) => Effect.succeed(access.operation === allowed),
          identify: () => Effect.succeed("ada")
        })
        const body = { operation, workflow: "Sale", id }
        const response = yield* request("/dgen/api/mutate", { method: "POST", headers: MUTATION_HEADERS, body })
        return { status: response.status, text: yield* Effect.promise(() => response.text()) }
      })
      const unsettled = Effect.map(Tenant.transact(Admin.workflows.get("Sale", ids[sale])), (row) => row.unsettled)
      assert.strictEqual((yield* post("workflows.interrupt", ids[sale])).status, 401)
      assert.isUndefined(yield* unsettled)
      assert.strictEqual((yield* post(operation, sale === "dead" ? ids.hanging : ids.dead)).status, 409)
      const { text } = yield* post(operation, ids[sale])
      const shown = yield* (yield* serveAndSignIn({ values: true })).query(
        `workflows.get?workflow=Sale&id=${ids[sale]}`
      )
      for (const answer of [text, shown.text]) {
        assert.include(answer, keys.get(sale)!)
        assert.notInclude(answer, "hunter2")
      }
      const { items } = yield* Tenant.transact(Admin.audit.list())
      assert.deepStrictEqual(items.map(({ outcome }) => outcome), ["succeeded", "failed", "denied"])
      assert.deepInclude(items[0], { operation, user: "ada", input: { workflow: "Sale", id: ids[sale] } })
    })
  )
}

test(
  "the dashboard refuses a retry that would keep interrupted children, and names them",
  Effect.gen(function*() {
    const [Parent, Parcel] = [define("Parent"), define("Parcel")]
    const parcels = Effect.forEach([1, 2], (n) => Parcel.execute({ n }, { discard: true }))
    const worker = Parent.toLayer(() => Effect.andThen(parcels, Effect.fail("no")))
    yield* Layer.build(Layer.provide(worker, DgenWorkflow.layer()))
    const { executionId: id } = yield* Tenant.transact(DgenWorkflow.startTx(Parent, { n: 1 }))
    yield* untilStatus("Parent", id, "failed")
    const children = [yield* Parcel.executionId({ n: 1 }), yield* Parcel.executionId({ n: 2 })]
    const request = yield* mountDashboard({ path: "/admin", authorize: () => Effect.succeed(true) })
    const requests = [
      [{ operation: "workflows.retry", workflow: "Parent", id, dryRun: true }, 200],
      [{ operation: "workflows.retry", workflow: "Parent", id }, 409],
      [{ operation: "workflows.retryAll", workflow: "Parent" }, 200]
    ] as const
    for (const [body, status] of requests) {
      const response = yield* request("/admin/api/mutate", { method: "POST", headers: MUTATION_HEADERS, body })
      const text = yield* Effect.promise(() => response.text())
      assert.strictEqual(response.status, status)
      for (const child of children) assert.match(text, RegExp(`interrupted.*Parcel.*${child}.*remove the execution`))
    }
  })
)

test(
  "the dashboard accepts an idempotency key, but audits the id of its execution",
  Effect.gen(function*() {
    const { failed } = yield* seedPayments
    const send = yield* dashboard(() => true)
    const statusesOf = (id: string) =>
      Effect.forEach([
        ...["get", "steps"].map((verb) => `workflows.${verb}?workflow=Payment&id=${id}`),
        ...["interrupt", "retry", "resume"].map((verb) => ({ operation: `workflows.${verb}`, workflow: "Payment", id }))
      ], (request) => Effect.map(send(request), ({ status }) => status))
    assert.deepStrictEqual(yield* statusesOf("order-1043"), [200, 200, 200, 200, 200])
    const trail = JSON.stringify(yield* Tenant.transact(Admin.audit.list()))
    assert.include(trail, failed)
    assert.notInclude(trail, "order-104")
  })
)
