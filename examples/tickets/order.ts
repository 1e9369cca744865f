/** A buyer's record of one purchase. Only its show changes an order, with `callTx`. */
import { Effect, Schema } from "effect"
import { DgenServer } from "effect-dgen"

export const OrderState = Schema.Struct({
  seats: Schema.Array(Schema.Int),
  status: Schema.Literals(["paying", "paid", "failed"])
})

export class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  // The user, the show and the booking. The user comes first, so a prefix lists a user's orders.
  tuid: Schema.Tuple([Schema.String, Schema.String, Schema.String]),
  state: OrderState,
  messages: {
    Open: DgenServer.call({ payload: { seats: Schema.Array(Schema.Int) }, transactional: true }),
    Close: DgenServer.call({ payload: { paid: Schema.Boolean }, transactional: true })
  }
}) {}

export const order = Order.behaviour({
  init: Effect.succeed({ seats: [], status: "paying" }),
  handlers: {
    Open: ({ seats }, state) => DgenServer.reply(undefined, { ...state, seats }),
    Close: ({ paid }, state) => DgenServer.reply(undefined, { ...state, status: paid ? "paid" : "failed" })
  }
})

/** No message waits for this host. But without it, `deploy check` finds no code for the stored orders. */
export const OrderHost = Order.layerHost(order)
