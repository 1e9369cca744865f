/** The HTTP API of the shows. It is derived from their definition. */
import { Context, Effect, Layer, Redacted, Schema } from "effect"
import { DgenProxy, DgenProxyServer } from "effect-dgen"
import { HttpApi, HttpApiBuilder, HttpApiError, HttpApiMiddleware, HttpApiSecurity } from "effect/http-api"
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
  }).prefix("/shows")
) {}

const Shows = DgenProxyServer.layerHttpApi(Api, "shows", Show, {
  views: {
    map: (bookings) =>
      Effect.map(User, (me) => bookings.map(({ seats, status, user }) => ({ seats, status, mine: user === me })))
  }
})

export const ApiLive = HttpApiBuilder.layer(Api, { openapiPath: "/openapi.json" }).pipe(
  Layer.provide(Shows),
  Layer.provide(LoginLive)
)
