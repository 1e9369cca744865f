/** A shop that sells one book. An order starts a checkout, and ships the book if that checkout succeeds. */
import { Cause, Context, Effect, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { alert, ALERT_FROM_ATTEMPT } from "./payment/alerts.ts"
import { closeAtEndTx } from "./payment/close.ts"
import { pay } from "./payment/pay.ts"
import { NotPaid } from "./payment/stripe.ts"

/** One attempt to pay for an order. A customer who has missed the deadline can make another attempt. */
export const Checkout = Workflow.make("Checkout", {
  payload: { orderId: Schema.String, attempt: Schema.Int },
  // The id of the PaymentIntent.
  success: Schema.String,
  error: NotPaid,
  idempotencyKey: ({ attempt, orderId }) => `${orderId}/${attempt}`
})

export const CheckoutWorker = Checkout.toLayer(Effect.fnUntraced(function*({ orderId }) {
  const paymentId = yield* pay(orderId, { amount: 1900, currency: "eur" })
  // Add steps here that can be undone, such as a reservation. If one of them fails, the payment is refunded.
  // Do not ship here. A cancellation during that activity would refund a parcel that has already left.
  return paymentId
}))

export class Warehouse extends Context.Service<Warehouse, {
  /** Ships each order only once, however often it is asked. */
  readonly ship: (orderId: string) => Effect.Effect<void, Error>
}>()("Warehouse") {}

/** By default, five crashes in a row make a job dead. A paid order would then stay unshipped without an alert. */
const Shipments = Jobs.make("shipments", { data: Schema.String, maxLostRuns: Infinity })

export const ShipmentWorker = Shipments.layerWorker(({ attempt, data: orderId }) =>
  Warehouse.use(({ ship }) => ship(orderId)).pipe(
    Effect.timeout("30 seconds"),
    // Unlike `tapError`, `tapCause` also sees an exception that the warehouse's client throws.
    Effect.tapCause((cause) => {
      if (attempt < ALERT_FROM_ATTEMPT) return Effect.void
      return alert(`ship ${orderId}`, `The order ${orderId} is paid, but cannot be shipped: ${Cause.squash(cause)}`)
    })
  )
)

export class IdTaken extends Schema.TaggedError<IdTaken>()("IdTaken", {}) {}

export class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  state: Schema.NullOr(Schema.Struct({
    user: Schema.String,
    status: Schema.Literals(["paying", "paid", "unpaid"]),
    attempt: Schema.Int,
    executionId: Schema.String,
    // Support finds a paid order's payment by this id in Stripe's dashboard, to refund it after the shipment.
    paymentId: Schema.optionalKey(Schema.String)
  })),
  messages: {
    Place: DgenServer.call({ payload: { user: Schema.String }, error: IdTaken }),
    CheckoutEnded: DgenServer.cast({ payload: DgenWorkflow.Ended(Checkout) })
  }
}) {}

export const OrderHost = Order.layerHost(Order.behaviour({
  init: Effect.succeed(null),
  handlers: {
    Place: Effect.fnUntraced(function*({ user }, order, { tuid }) {
      if (order !== null && order.user !== user) return yield* new IdTaken()
      // A second click on the button starts nothing.
      if (order !== null && order.status !== "unpaid") return DgenServer.reply(undefined, order)
      const attempt = (order?.attempt ?? 0) + 1
      const { executionId } = yield* DgenWorkflow.startTx(
        Checkout,
        { orderId: String(tuid[0]), attempt },
        { onEnd: Order.continuation("CheckoutEnded", { tuid }) }
      )
      return DgenServer.reply(undefined, { ...order, user, status: "paying", attempt, executionId })
    }),
    CheckoutEnded: Effect.fnUntraced(function*(ended, order, { tuid }) {
      const { id, outcome } = ended
      const orderId = String(tuid[0])
      // An operator's command can end the execution without the finalizer of `pay`.
      yield* closeAtEndTx(orderId, { ended, keep: outcome._tag === "Succeeded" })
      if (order === null || order.status === "paid") return DgenServer.noReply(order)
      if (outcome._tag === "Succeeded") {
        // A cancellation is now too late, and the shop keeps the money.
        yield* Effect.orDie(Shipments.add(orderId, orderId))
        return DgenServer.noReply({ ...order, status: "paid", paymentId: outcome.value })
      }
      // An earlier attempt can end again, after an operator has retried it. That says nothing about the current attempt.
      return DgenServer.noReply(id === order.executionId ? { ...order, status: "unpaid" } : order)
    })
  }
}))
