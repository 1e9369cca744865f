/** The application that the dashboard's screenshots show: a shop with an hour of orders, and three faults. */
import { Effect, Layer, Random, Redacted, Schedule, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"

/** The numbers of the orders that the screenshots show. */
export const ORDERS = { coupon: 10_729, mailbox: 10_747, invoice: 10_738, delivery: 10_712 }

/** Returns an error whose stack does not show the paths of the machine that takes the screenshots. */
const errorOf = (message: string, Type = Error) =>
  Object.assign(new Type(message), { stack: `${Type.name}: ${message}\n    at handler (/app/src/shop.ts:42:11)` })

const Invoices = Jobs.make("invoices", {
  data: Schema.Struct({ order: Schema.Int, cents: Schema.Int }),
  retry: Schedule.spaced("1 minute"),
  maxAttempts: 3
})

const InvoiceWorker = Invoices.layerWorker(({ data }) =>
  data.order === ORDERS.invoice ? Effect.fail(errorOf("The tax service responded with 503")) : Effect.void
)

export const Shipping = Workflow.make("Shipping", {
  payload: { order: Schema.Int },
  idempotencyKey: ({ order }) => `order-${order}`
})

const step = (name: string, result: string) =>
  Activity.make({ name, success: Schema.String, execute: Effect.delay(Effect.succeed(result), "400 millis") })

const ShippingWorker = Shipping.toLayer(Effect.fnUntraced(function*() {
  yield* step("reserve-stock", "shelf A-17")
  yield* step("print-label", "parcel 4711")
  yield* DurableClock.sleep({ name: "until-pickup", duration: "10 minutes" })
  yield* step("notify-customer", "sent")
  yield* DurableDeferred.await(DurableDeferred.make("delivered"))
}))

class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  history: 20,
  tuid: Schema.Tuple([Schema.Int]),
  state: Schema.Struct({ items: Schema.Int, cents: Schema.Int, card: Schema.Redacted(Schema.String) }),
  messages: {
    Add: DgenServer.cast({ payload: { sku: Schema.String, cents: Schema.Int } }),
    ApplyCoupon: DgenServer.cast({ payload: { code: Schema.String } }),
    Place: DgenServer.cast()
  },
  actions: { SendReceipt: DgenServer.durable({ payload: Schema.Null }) }
}) {}

const OrderHost = Order.layerHost(Order.behaviour({
  init: Effect.succeed({ items: 0, cents: 0, card: Redacted.make("4111") }),
  handlers: {
    Add: ({ cents }, state) => DgenServer.noReply({ ...state, items: state.items + 1, cents: state.cents + cents }),
    ApplyCoupon: () => Effect.die(errorOf("Cannot read properties of undefined (reading 'discount')", TypeError)),
    Place: (_, state, { tuid: [order] }) =>
      Effect.as(
        Invoices.add(order, { order, cents: state.cents }),
        DgenServer.noReply(state, [Order.action("SendReceipt", null)])
      )
  }
})).pipe(Layer.provide(Order.layerActions({
  SendReceipt: (_, { tuid: [order] }) =>
    order === ORDERS.mailbox ? Effect.fail(errorOf("SMTP 452: the recipient's mailbox is full")) : Effect.void
})))

export const Shop = Layer.mergeAll(OrderHost, InvoiceWorker, ShippingWorker).pipe(
  Layer.provideMerge(DgenWorkflow.layer())
)

/** Places two orders a minute, for an hour. */
export const placeOrders = Effect.gen(function*() {
  for (let number = 10_640; number < 10_760; number++) {
    const order = yield* Order.client({ tuid: [number] })
    const items = number === ORDERS.coupon ? 2 : yield* Random.nextIntBetween(8, 20)
    for (let item = 0; item < items; item++) yield* order.cast("Add", { sku: `book-${item + 1}`, cents: 1_250 })
    if (number === ORDERS.coupon) yield* order.cast("ApplyCoupon", { code: "WINTER" })
    if (number === ORDERS.delivery) yield* Tenant.transact(DgenWorkflow.startTx(Shipping, { order: number }))
    yield* order.cast("Place")
    yield* Effect.sleep("30 seconds")
  }
}).pipe(Random.withSeed("orders"))
