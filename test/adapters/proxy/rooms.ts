/** Fixture: rooms whose view and event log are served on every transport, to anyone. */
import { Effect, Layer, Schema } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer, MemoryBackend, Tenant, type Transaction } from "effect-dgen"
import { HttpApi, HttpApiBuilder } from "effect/http-api"
import { RpcSerialization, RpcServer } from "effect/rpc"

export class Room extends DgenServer.Service<Room>()("Room", {
  hosted: true,
  state: Schema.String,
  messages: {
    Say: DgenServer.call({ payload: Schema.String, transactional: true }),
    /** Like `Say`, in the transaction that ends the subscriptions. */
    Expel: DgenServer.call({ payload: Schema.String }),
    Close: DgenServer.call()
  },
  events: Schema.String,
  eventRetention: "10 minutes"
}) {}

const emit = (text: string): Effect.Effect<void, never, Transaction.Transaction> => Effect.orDie(Room.emitSelfTx(text))

export const behaviour = Room.behaviour({
  init: Effect.succeed(""),
  handlers: {
    Say: (text) => Effect.as(emit(text), DgenServer.reply(undefined, text)),
    Expel: (text) =>
      Effect.as(Effect.andThen(Room.endSubscriptionsSelfTx, emit(text)), DgenServer.reply(undefined, text)),
    Close: () => DgenServer.reply(undefined, DgenServer.terminate)
  }
})

const group = {
  views: { text: Schema.String },
  events: Schema.String,
  tuid: { schema: Schema.String, toTuid: (name: string) => [name] },
  authorization: "public"
} as const

const functions = {
  views: { text: (text: string) => text },
  events: (text: string) => text === "hidden" ? undefined : text
}

export class Api extends HttpApi.make("rooms").add(DgenProxy.toHttpApiGroup("rooms", Room, group)) {}

export class Rpcs extends DgenProxy.toRpcGroup(Room, group) {}

export const RpcHandlers = DgenProxyServer.layerRpcHandlers(Room, functions)

const rpcRoute = (path: `/${string}`, protocol: "http" | "websocket", serialization = RpcSerialization.layerNdjson) =>
  Layer.provide(RpcServer.layerHttp({ group: Rpcs, path, protocol }), serialization)

export const Routes = Layer.mergeAll(
  Layer.provide(HttpApiBuilder.layer(Api), DgenProxyServer.layerHttpApi(Api, "rooms", Room, functions)),
  rpcRoute("/rpc", "http"),
  rpcRoute("/unframed", "http", RpcSerialization.layerJson),
  rpcRoute("/ws", "websocket")
).pipe(Layer.provide(RpcHandlers))

export const Rooms = Room.layerHost(behaviour).pipe(
  Layer.provideMerge(Tenant.layer(["rooms"])),
  Layer.provideMerge(MemoryBackend.layer)
)

export const sayIn = (room: string, text: string) =>
  Effect.flatMap(Room.client({ tuid: [room] }), (client) => client.call("Say", text))
