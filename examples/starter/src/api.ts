import { Effect, Layer, Schema } from "effect"
import { DgenProxy, DgenProxyServer } from "effect-dgen"
import { HttpApi, HttpApiBuilder } from "effect/http-api"
import { Account } from "./account.ts"

/** The HTTP API is derived from the messages of `Account`. */
export class Api extends HttpApi.make("bank").add(
  DgenProxy.toHttpApiGroup("accounts", Account, {
    messages: ["Deposit", "Withdraw"],
    views: { balance: Schema.Int },
    tuid: {
      schema: Schema.String.check(Schema.isPattern(/^[\w-]{1,40}$/)),
      toTuid: (name) => [name]
    },
    // Any client can use any account. Before you deploy, replace this with a middleware
    // that authenticates the user, and derive the tuid and the scope of idempotency
    // keys from that user.
    authorization: "public",
    idempotencyKey: DgenProxy.idempotencyKeyFromHeader(Effect.succeed("anonymous"))
  }).prefix("/accounts")
) {}

export const ApiRoutes = HttpApiBuilder.layer(Api, { openapiPath: "/openapi.json" })
  .pipe(
    Layer.provide(
      DgenProxyServer.layerHttpApi(Api, "accounts", Account, {
        views: { balance: (state) => state.balance }
      })
    )
  )
