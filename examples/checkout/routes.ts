/** The shop's HTTP handlers. The browser chooses an order's id, such as a UUID, so that it can repeat each request. */
import { Effect, Layer, Schema, Stream } from "effect"
import { Tenant } from "effect-dgen"
import { HttpRouter, HttpServerRequest, HttpServerResponse } from "effect/http"
import { HttpApiError } from "effect/http-api"
import { clientSecret } from "./payment/pay.ts"
import { WebhookRoute } from "./payment/webhook.ts"
import { Checkout, Order } from "./shop.ts"

const Name = Schema.String.check(Schema.isPattern(/^[\w-]{1,40}$/))

/** The example believes the header `x-user`. A real application verifies a session here. */
const currentUser = HttpServerRequest.schemaHeaders(Schema.Struct({ "x-user": Name })).pipe(
  Effect.mapBoth({ onSuccess: (headers) => headers["x-user"], onFailure: () => new HttpApiError.Unauthorized() })
)

const currentOrderId = HttpRouter.schemaPathParams(Schema.Struct({ id: Name })).pipe(
  Effect.mapBoth({ onSuccess: ({ id }) => id, onFailure: () => new HttpApiError.BadRequest() })
)

/** Returns the order that the path names, but only to the user who has placed it. */
const ownOrder = Effect.gen(function*() {
  const user = yield* currentUser
  const id = yield* currentOrderId
  const order = yield* Tenant.transact(Order.stateTx([id]))
  if (order?.user !== user) return yield* new HttpApiError.NotFound()
  return { id, ...order }
})

const placeOrder = Effect.gen(function*() {
  const user = yield* currentUser
  const order = yield* Order.client({ tuid: [yield* currentOrderId] })
  yield* Effect.catchTag(order.call("Place", { user }), "IdTaken", () => new HttpApiError.Conflict())
  return HttpServerResponse.empty({ status: 202 })
})

const getStatus = Effect.flatMap(ownOrder, ({ status }) => HttpServerResponse.json({ status }))

const getClientSecret = Effect.gen(function*() {
  const { id, status } = yield* ownOrder
  if (status !== "paying") return yield* new HttpApiError.Conflict()
  // The checkout can end before it has opened a payment, for example if Stripe refuses the amount.
  const { changes } = yield* Order.client({ tuid: [id] })
  const failAtEnd = Stream.runDrain(Stream.takeWhile(changes, (order) => order?.status === "paying")).pipe(
    Effect.andThen(new HttpApiError.Conflict())
  )
  const secret = yield* Effect.raceFirst(clientSecret(id), failAtEnd).pipe(
    Effect.timeout("10 seconds"),
    Effect.catchTag(["TimeoutError", "RequestFailed"], () => new HttpApiError.ServiceUnavailable())
  )
  return yield* HttpServerResponse.json({ clientSecret: secret }, { headers: { "cache-control": "no-store" } })
})

/** A cancellation can come too late, so the browser reads the order's status afterwards. */
const cancelOrder = Effect.gen(function*() {
  const { executionId } = yield* ownOrder
  yield* Checkout.interrupt(executionId)
  return HttpServerResponse.empty({ status: 202 })
})

export const Routes = Layer.mergeAll(
  HttpRouter.add("POST", "/orders/:id", placeOrder),
  HttpRouter.add("GET", "/orders/:id", getStatus),
  HttpRouter.add("GET", "/orders/:id/client-secret", getClientSecret),
  HttpRouter.add("POST", "/orders/:id/cancel", cancelOrder),
  WebhookRoute
)
