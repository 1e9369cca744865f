/** The API process. It hosts nothing: it sends messages, and streams each conversation's status and events. */
import { NodeHttpServer, NodeRuntime } from "@effect/platform-node"
import { Console, Effect, Layer, Schema } from "effect"
import { DgenProxy, DgenProxyServer, Tenant } from "effect-dgen"
import { HttpRouter, HttpServer, HttpServerResponse } from "effect/http"
import { HttpApi, HttpApiBuilder } from "effect/http-api"
import { createServer } from "node:http"
import { join } from "node:path"
import { Budget } from "./budget.ts"
import { Chat, ChatEvent, Status } from "./chat.ts"
import { TenantLive } from "./store.ts"

// The example has one user and listens only on this machine. A real application needs an authorization middleware, and
// takes the user from it.
const USER = "ada"

const chats = DgenProxy.toHttpApiGroup("chats", Chat, {
  messages: ["Say", "Decide"],
  views: { status: Status },
  events: ChatEvent,
  tuid: { schema: Schema.String.check(Schema.isPattern(/^[\w-]{1,40}$/)), toTuid: (name) => [USER, name] },
  authorization: "public"
})

const budgets = DgenProxy.toHttpApiGroup("budgets", Budget, {
  views: { tokens: Schema.Int },
  tuid: { schema: Schema.Literal("me"), toTuid: () => [USER] },
  authorization: "public"
})

class Api extends HttpApi.make("chat").add(chats.prefix("/chats"), budgets.prefix("/budgets")) {}

const ApiLive = HttpApiBuilder.layer(Api, { openapiPath: "/openapi.json" }).pipe(Layer.provide([
  DgenProxyServer.layerHttpApi(Api, "chats", Chat, { views: { status: (state) => state }, events: (event) => event }),
  DgenProxyServer.layerHttpApi(Api, "budgets", Budget, { views: { tokens: ({ available }) => available } })
]))

/** The conversations that await approval, the longest wait first. */
const approvals = Effect.flatMap(
  Tenant.transact(Chat.find("approvals")),
  ({ items }) => HttpServerResponse.json(items.map(({ tuid }) => tuid[1]))
)

const Routes = Layer.mergeAll(
  ApiLive,
  HttpRouter.add("GET", "/approvals", approvals),
  HttpRouter.add("GET", "/", HttpServerResponse.file(join(import.meta.dirname, "index.html")))
)

HttpRouter.serve(Routes, { disableLogger: true, disableListenLog: true }).pipe(
  Layer.tap(() => HttpServer.addressFormattedWith((address) => Console.log(`open ${address}`))),
  Layer.provide(NodeHttpServer.layer(createServer, { host: "127.0.0.1", port: Number(process.env["PORT"] ?? 3000) })),
  Layer.provide(TenantLive),
  Layer.launch,
  NodeRuntime.runMain
)
