/** An order that has retried a step and waits for a child, for the tests of the dashboard's workflow pages. */
import { Effect, Layer, Redacted, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import type { ExecutionStatus } from "../../../src/internal/tools/admin/workflows/list.ts"
import { until } from "../../support/until.ts"
import { XSS_PAYLOAD } from "./support.ts"

const payload = { orderId: Schema.String, card: Schema.Redacted(Schema.String) }

const [Order, Shipment] = ["Order", "Shipment"].map((name) =>
  Workflow.make(name, { payload, error: Schema.String, idempotencyKey: ({ orderId }) => orderId })
)

const charge = Activity.make({
  name: "charge",
  success: Schema.Struct({ receipt: Schema.String }),
  error: Schema.String,
  execute: Effect.flatMap(
    Activity.CurrentAttempt,
    (attempt) => attempt === 1 ? Effect.fail(XSS_PAYLOAD) : Effect.succeed({ receipt: "r-1" })
  )
})

const pickup = DurableDeferred.raceAll({
  name: "pickup",
  success: Schema.Void,
  error: Schema.Never,
  effects: [
    DurableDeferred.await(DurableDeferred.make("pickup")),
    DurableClock.sleep({ name: "timeout", duration: "3 days" })
  ]
})

const workers = Layer.merge(
  Order!.toLayer((order) => Effect.andThen(Activity.retry(charge, { times: 1 }), Shipment!.execute(order))),
  Shipment!.toLayer(() => pickup)
)

/** Runs two invoices that fail, because their provider is down until `provider.isUp` is set. Returns their ids. */
export const seedInvoices = Effect.fnUntraced(function*(provider: { readonly isUp: boolean }) {
  const Invoice = Workflow.make("Invoice", {
    payload: { n: Schema.Int },
    error: Schema.String,
    idempotencyKey: ({ n }) => `${n}`
  })
  const execute = Effect.suspend(() => provider.isUp ? Effect.void : Effect.fail("down"))
  const steps = Effect.all([
    Activity.make({ name: "render", execute: Effect.void }),
    DgenWorkflow.activityTx({ name: "book", execute: Effect.void }),
    Activity.retry(Activity.make({ name: "send", error: Schema.String, execute }), { times: 1 })
  ], { discard: true })
  yield* Layer.build(Layer.provide(Invoice.toLayer(() => steps), DgenWorkflow.layer()))
  const ids = yield* Tenant.transact(
    Effect.forEach([1, 2], (n) => Effect.map(DgenWorkflow.startTx(Invoice, { n }), ({ executionId }) => executionId))
  )
  return yield* Effect.as(Effect.forEach(ids, (id) => untilStatus("Invoice", id, "failed")), ids)
})

export const untilStatus = (workflow: string, id: string, status: ExecutionStatus) =>
  until(Tenant.transact(Admin.workflows.get(workflow, id)), (detail) => detail.status === status)

/** Starts the workers and an order, and returns the ids of the order and its shipment once both are suspended. */
export const seedOrder = Effect.gen(function*() {
  yield* Layer.build(Layer.provide(workers, DgenWorkflow.layer()))
  const { executionId: id } = yield* Tenant.transact(
    DgenWorkflow.startTx(Order!, { orderId: "a", card: Redacted.make("hunter2") })
  )
  const { waits } = yield* untilStatus("Order", id, "suspended")
  const childId = waits[0]!.childId!
  yield* untilStatus("Shipment", childId, "suspended")
  return { id, childId }
})

const Payment = Workflow.make("Payment", { payload: { key: Schema.String }, idempotencyKey: ({ key }) => key })

class Till extends DgenServer.Service<Till>()("Till", {
  state: Schema.Null,
  messages: { Pay: DgenServer.call({ payload: Schema.String, success: Schema.String }) }
}) {}

const till = Till.behaviour({
  init: Effect.succeed(null),
  handlers: {
    Pay: (key) =>
      Effect.map(DgenWorkflow.startTx(Payment, { key }), ({ executionId: id }) => DgenServer.reply(id, null))
  }
})

const callProvider = (key: string) =>
  key === "order-1042" ? Effect.never : Effect.die(new Error("refused", { cause: new Error("the provider is down") }))

/** A server starts the payment `order-1042`, whose activity hangs, and `order-1043`, which dies. Returns their ids. */
export const seedPayments = Effect.gen(function*() {
  const worker = Payment.toLayer(({ key }) => Activity.make({ name: "capture", execute: callProvider(key) }))
  yield* Layer.build(Layer.provide(worker, DgenWorkflow.layer({ shutdownGrace: 0 })))
  const server = yield* Till.start(till, { tuid: ["till-7"] })
  const [hanging, failed] = [yield* server.call("Pay", "order-1042"), yield* server.call("Pay", "order-1043")]
  yield* untilStatus("Payment", failed, "failed")
  return { hanging, failed }
})

const Sale = Workflow.make("Sale", { payload, error: Schema.String, idempotencyKey: ({ orderId }) => orderId })

/**
 * Starts two sales that fail after a charge. A refund that has died stops the first. The refund of the second hangs, and
 * that sale has had an unsafe interrupt. Returns their ids, and by order the key that the provider has received.
 */
export const seedSales = Effect.gen(function*() {
  const keys = new Map<string, string>()
  const worker = Sale.toLayer(({ card, orderId }) =>
    DgenWorkflow.compensable({
      name: "charge",
      success: Schema.Redacted(Schema.String),
      send: (key) => Effect.sync(() => (keys.set(orderId, key), card)),
      find: () => Effect.succeedNone,
      compensate: () => orderId === "dead" ? Effect.fail(new Jobs.PermanentFailure({ cause: "closed" })) : Effect.never,
      timeout: "1 day"
    }).pipe(Effect.orDie, Effect.andThen(Effect.fail("sold out")))
  )
  yield* Layer.build(Layer.provide(worker, DgenWorkflow.layer({ shutdownGrace: 0 })))
  const start = (orderId: string) =>
    Tenant.transact(DgenWorkflow.startTx(Sale, { orderId, card: Redacted.make("hunter2") }))
  const [{ executionId: dead }, { executionId: hanging }] = [yield* start("dead"), yield* start("hanging")]
  yield* untilStatus("Sale", dead, "stopped")
  yield* until(Effect.sync(() => keys.size), (size) => size === 2)
  yield* Tenant.transact(Admin.workflows.interrupt("Sale", hanging, { unsafe: true }))
  return { dead, hanging, keys }
})
