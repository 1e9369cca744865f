/** Every endpoint that needs a login. Those of the shows are derived from their definition. */
import { Context, Effect, Layer, Redacted, Schema } from "effect"
import { DgenProxy, DgenProxyServer, Tenant } from "effect-dgen"
import {
  HttpApi,
  HttpApiBuilder,
  HttpApiEndpoint,
  HttpApiError,
  HttpApiGroup,
  HttpApiMiddleware,
  HttpApiSecurity
} from "effect/http-api"
import { Order, OrderState } from "./order.ts"
import { Booking, Show } from "./show.ts"

class User extends Context.Service<User, string>()("User") {}

class Login extends HttpApiMiddleware.Service<Login, { provides: User }>()("Login", {
  security: { name: HttpApiSecurity.apiKey({ in: "query", key: "user" }) },
  error: HttpApiError.UnauthorizedNoContent
}) {}

// The example believes `?user=ada`, so that each browser tab can be another user. A real application verifies a session.
const LoginLive = Layer.succeed(Login, {
  name: (handler, { credential }) => {
    const user = Redacted.value(credential)
    return /^\w{1,40}$/.test(user) ? Effect.provideService(handler, User, user) : new HttpApiError.Unauthorized()
  }
})

const { seats, status } = Booking.fields

export class Api extends HttpApi.make("tickets").add(
  DgenProxy.toHttpApiGroup("shows", Show, {
    messages: ["Hold", "Buy"],
    views: { map: Schema.Array(Schema.Struct({ seats, status, mine: Schema.Boolean })) },
    tuid: { schema: Schema.Literals(["hamlet", "carmen"]), toTuid: (show) => [show] },
    authorization: Login,
    fromRequest: { user: User },
    idempotencyKey: DgenProxy.idempotencyKeyFromHeader(User)
  }).prefix("/shows"),
  HttpApiGroup.make("orders").add(
    HttpApiEndpoint.get("list", "/orders", {
      success: Schema.Array(Schema.Struct({ show: Schema.String, id: Schema.String, ...OrderState.fields }))
    })
  ).middleware(Login)
) {}

const Shows = DgenProxyServer.layerHttpApi(Api, "shows", Show, {
  views: {
    map: (bookings) =>
      Effect.map(User, (me) => bookings.map(({ seats, status, user }) => ({ seats, status, mine: user === me })))
  }
})

const listOrders = Effect.fnUntraced(function*() {
  const { items } = yield* Effect.orDie(Tenant.transact(Order.list({ prefix: [yield* User], states: true })))
  return items.flatMap(({ state, tuid: [, show, id] }) => state ? [{ show, id, ...state }] : [])
})

const Orders = HttpApiBuilder.group(Api, "orders", (handlers) => handlers.handle("list", listOrders))

export const ApiLive = HttpApiBuilder.layer(Api, { openapiPath: "/openapi.json" }).pipe(
  Layer.provide([Shows, Orders]),
  Layer.provide(LoginLive)
)
