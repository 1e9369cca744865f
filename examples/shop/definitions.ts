/**
 * The shop's definitions: one server per article, one server per order, and a job type for emails. The servers are
 * hosted, so the application never starts them. A worker activates a server when it receives a message.
 */
import { Schema } from "effect"
import { DgenServer, Jobs } from "effect-dgen"
import { OrderProtocol, Place, PRICES, Status, StockProtocol } from "./protocols.ts"

/**
 * Time until an unpaid order triggers a reminder, and until it is cancelled. Both are short to keep the example fast.
 */
export const REMIND_AFTER = "500 millis"
export const CANCEL_AFTER = "1500 millis"

/** The stock of one article: the available quantity, and the quantity reserved for each order. */
export class Stock extends DgenServer.Service<Stock>()(StockProtocol, {
  hosted: true,
  state: Schema.Struct({ available: Schema.Int, reserved: Schema.Record(Schema.String, Schema.Int) })
}) {}

/** An order: its contents, its status, and the callers that are waiting for the result of the reservation. */
export class Order extends DgenServer.Service<Order>()(OrderProtocol, {
  hosted: true,
  state: Schema.Struct({
    number: Schema.String,
    status: Status,
    article: Schema.String,
    quantity: Schema.Int,
    email: Schema.String,
    receipt: Schema.optionalKey(Schema.String),
    waiting: Schema.Array(DgenServer.fromOf(Place))
  })
}) {}
export type OrderState = DgenServer.State<typeof Order>

/** Returns the total price of an order, in cents. */
export const totalCents = ({ article, quantity }: Pick<OrderState, "article" | "quantity">): number =>
  (PRICES[article] ?? 0) * quantity

/** Email jobs. A job's id consists of the order number and the kind of email, so no email is added twice. */
export const Mails = Jobs.make("mails", {
  data: Schema.Struct({ to: Schema.String, text: Schema.String }),
  leaseTimeout: "2 seconds"
})
