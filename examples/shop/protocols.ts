/**
 * The shop's public contract: the messages of its servers, and the HTTP API that exposes some of them. A browser can
 * import this file.
 */
import { Effect, Redacted, Schema } from "effect"
import * as DgenProxy from "effect-dgen/DgenProxy"
import * as Protocol from "effect-dgen/Protocol"
import { HttpApi, HttpApiError, HttpApiMiddleware, HttpApiSecurity } from "effect/http-api"

/** Unit price of each article, in cents. */
export const PRICES: Readonly<Record<string, number>> = { ink: 350, paper: 120, pen: 900 }

const Quantity = Schema.Int.check(Schema.isBetween({ minimum: 1, maximum: 1_000 }))
const Article = Schema.Literals(Object.keys(PRICES))

export const StockProtocol = Protocol.make("Stock", {
  messages: {
    Deliver: Protocol.cast({ payload: { quantity: Quantity } }),
    Reserve: Protocol.cast({ payload: { order: Schema.String, quantity: Schema.Int } }),
    Release: Protocol.cast({ payload: { order: Schema.String } })
  }
})

/** The status of an order. The last three values are final. */
export const Status = Schema.Literals(["new", "reserving", "reserved", "paying", "paid", "cancelled", "soldOut"])

/** The bank declined the charge. */
export class Declined extends Schema.TaggedError<Declined>()(
  "Declined",
  { reason: Schema.String },
  { httpApiStatus: 402 }
) {}

/** The order cannot be paid because no stock is reserved for it. */
export class NotPayable extends Schema.TaggedError<NotPayable>()("NotPayable", { status: Status }) {}

/** Places an order. Replies once the stock is reserved or known to be sold out. */
export const Place = Protocol.call({
  payload: { article: Article, quantity: Quantity, email: Schema.String },
  success: Status
})

export const OrderProtocol = Protocol.make("Order", {
  messages: {
    Place,
    GetStatus: Protocol.call({ success: Status }),
    Pay: Protocol.call({
      payload: { card: Schema.String },
      success: Schema.String,
      error: Schema.Union([Declined, NotPayable]),
      locks: true
    }),
    ReservationResult: Protocol.cast({ payload: { inStock: Schema.Boolean } }),
    Remind: Protocol.cast(),
    Cancel: Protocol.cast()
  }
})

/** The addresses of the servers. */
export const stockAddress = (article: string) => ({ tuid: ["stock", article] })
export const orderAddress = (number: string) => ({ tuid: ["order", number] })

/** Middleware that authenticates suppliers. */
export class Supplier extends HttpApiMiddleware.Service<Supplier>()("examples/shop/Supplier", {
  security: { bearer: HttpApiSecurity.bearer },
  error: HttpApiError.UnauthorizedNoContent
}) {}

/** The supplier's bearer token. A real application would keep it secret. */
export const SUPPLIER_TOKEN = "supplier"
export const isSupplierToken = (token: Redacted.Redacted) => Redacted.value(token) === SUPPLIER_TOKEN

/** The HTTP API. It exposes only the listed messages, so a client cannot fake a reservation or cancel an order. */
export class Shop extends HttpApi.make("shop").add(
  DgenProxy.toHttpApiGroup("stock", StockProtocol, {
    messages: ["Deliver"],
    tuid: { schema: Article, toTuid: (article) => stockAddress(article).tuid },
    authorization: Supplier,
    // A delivery that is retried with the same `Idempotency-Key` header is counted once.
    idempotencyKey: DgenProxy.idempotencyKeyFromHeader(Effect.succeed("supplier"))
  }).prefix("/stock"),
  DgenProxy.toHttpApiGroup("orders", OrderProtocol, {
    messages: ["Place", "GetStatus", "Pay"],
    tuid: {
      schema: Schema.String.check(Schema.isPattern(/^[\w-]{1,40}$/)),
      toTuid: (number) => orderAddress(number).tuid
    },
    authorization: "public"
  }).prefix("/orders")
) {}
