/** An order saga: it reserves stock, charges a card, waits for an approval and for packing, and ships. */
import { Context, Effect, Layer, Option, Schema } from "effect"
import { DgenWorkflow, SqliteBackend, Tenant } from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"

export class Rejected extends Schema.TaggedError<Rejected>()("Rejected", { orderId: Schema.String }) {}

export class Unavailable extends Schema.TaggedError<Unavailable>()("Unavailable", {}) {}

export const Order = Workflow.make("Order", {
  payload: { orderId: Schema.String },
  success: Schema.String,
  error: Schema.Union([Rejected, Unavailable, DgenWorkflow.NoAnswer]),
  idempotencyKey: ({ orderId }) => orderId
})

export const Approval = DurableDeferred.make("approval", { success: Schema.Boolean })

/** Stands for the warehouse, the payment service and the carrier. */
export class Services extends Context.Service<Services, {
  /** Ignores a request whose key it has seen. */
  readonly perform: (action: string, key: string) => Effect.Effect<void>
  /** Looks a request up by its key, without performing it. */
  readonly wasPerformed: (key: string) => Effect.Effect<boolean>
  /** The first version of this workflow had no check of the address. */
  readonly checkAddress?: (orderId: string) => Effect.Effect<void, Unavailable>
}>()("Services") {}

export const OrderWorker = Order.toLayer(Effect.fnUntraced(function*({ orderId }) {
  const { checkAddress, perform, wasPerformed } = yield* Services
  // If a worker is lost before it has recorded a step, the next one repeats the request, with the same key.
  const request = (action: string, key: string) => perform(`${action} for order ${orderId}`, key)

  const compensable = (name: string, undo: string) =>
    DgenWorkflow.compensable({
      name,
      send: (key) => request(name, key),
      // If the answer was lost, only the service knows whether the request has taken effect.
      find: (key) => Effect.map(wasPerformed(key), (isDone) => isDone ? Option.void : Option.none()),
      compensate: (_, key) => request(undo, key)
    })

  // The second version adds a step. The patch is false for the orders that are already past this point.
  if (checkAddress && (yield* DgenWorkflow.patched("address check"))) {
    yield* Activity.make({ name: "check the address", error: Unavailable, execute: checkAddress(orderId) })
  }

  // If the order fails or is interrupted, the compensations run in reverse order.
  yield* compensable("reserve stock", "release stock")
  yield* compensable("charge the card", "refund the card")

  // The execution is suspended here. It needs no process until the approval arrives.
  if (!(yield* DurableDeferred.await(Approval))) return yield* new Rejected({ orderId })

  // The deadline is stored, so the sleep could as well last for days.
  yield* DurableClock.sleep({ name: "packing", duration: "1 second", inMemoryThreshold: 0 })
  const key = yield* DgenWorkflow.idempotencyKey("ship the parcel")
  yield* Activity.make({ name: "ship the parcel", execute: request("ship the parcel", key) })
  return `order ${orderId} is shipped`
}))

/** The engine on a SQLite file. The short lease makes the second worker take over quickly. */
export const engineLayer = (filename: string) =>
  DgenWorkflow.layer({ leaseTimeout: "2 seconds" }).pipe(
    Layer.provideMerge(Tenant.layer(["orders"])),
    Layer.provide(SqliteBackend.layer({ filename }))
  )
