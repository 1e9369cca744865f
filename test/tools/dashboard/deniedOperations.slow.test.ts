/** The result of one operation does not show what the viewer is denied in another. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { type Dashboard, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import * as os from "node:os"
import { Order, orderRoute, seedIncident } from "./incident.ts"
import { mountDashboard, MUTATION_HEADERS, seedStuckCarts, test } from "./support.ts"
import { seedInvoices } from "./workflowFixture.ts"

const { transact } = Tenant

/** Asserts that the response to each path or mutation has the secret, unless the operation is denied. */
const assertGuards = Effect.fnUntraced(
  function*(denied: Dashboard.Operation, secret: string, ...requests: ReadonlyArray<string | object>) {
    for (const isAllowed of [true, false]) {
      const fetchApp = yield* mountDashboard({
        authorize: ({ operation }) => Effect.succeed(isAllowed || operation !== denied)
      })
      for (const request of requests) {
        const response = yield* typeof request === "string"
          ? fetchApp(`/dgen/api/${request}`)
          : fetchApp("/dgen/api/mutate", { method: "POST", headers: MUTATION_HEADERS, body: request })
        const text = yield* Effect.promise(() => response.text())
        assert.notStrictEqual(response.status, 401)
        assert.strictEqual(text.includes(secret), isAllowed, `${denied}: ${JSON.stringify(request)}`)
      }
    }
  }
)

test(
  "timers, durable actions, events and processes are shown only to those who may list them",
  Effect.gen(function*() {
    yield* Effect.andThen(seedIncident, seedStuckCarts())
    const timer = { tuid: ["locked"], id: "reminder", delay: "1 day" } as const
    yield* transact(Order.castLaterTx("Add", { product: "insulin", count: 1 }, timer))
    yield* assertGuards("servers.timers", "insulin", orderRoute("locked"))

    const jobs = `jobs.list?type=["effect-dgen/durable","Order","Email"]`
    yield* assertGuards("servers.durableActions", "Receipt", jobs, "durableActions.list?definition=Order")
    yield* assertGuards("servers.events", "warehouse", "problems", "projections.list")
    const withLocks = [orderRoute("locked"), "servers.list?olderThan=0 millis", "tenants.problems?olderThan=0 millis"]
    yield* assertGuards("processes.list", `${os.hostname()}:${process.pid}`, ...withLocks)
  })
)

test(
  "a bulk retry does not name the refused executions that the operator may not read",
  Effect.gen(function*() {
    const [id] = yield* seedInvoices({ isUp: false })
    yield* assertGuards("workflows.get", id!, { operation: "workflows.retryAll", workflow: "Invoice", from: "unknown" })
  })
)

test(
  "an execution shows the recipient of its continuation, unless that server is denied",
  Effect.gen(function*() {
    const Refund = Workflow.make("Refund", { payload: {}, idempotencyKey: () => "key" })
    class Desk extends DgenServer.Service<Desk>()("Desk", {
      state: Schema.Null,
      messages: { Refunded: DgenServer.cast({ payload: DgenWorkflow.Ended(Refund) }) }
    }) {}
    const onEnd = Desk.continuation("Refunded", { tuid: ["desk-7"] })
    const { executionId } = yield* transact(DgenWorkflow.startTx(Refund, {}, { onEnd }))
    yield* assertGuards("servers.get", "desk-7", `workflows.get?workflow=Refund&id=${executionId}`)
  })
)
