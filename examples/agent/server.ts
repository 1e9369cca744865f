/** One process of the application. It serves the page, hosts conversations and runs answers. Any number can run at once. */
import { NodeHttpServer, NodeRuntime } from "@effect/platform-node"
import { Layer } from "effect"
import { DgenProxyServer, DgenWorkflow, Tenant } from "effect-dgen"
import { HttpRouter, HttpStaticServer } from "effect/http"
import { RpcSerialization, RpcServer } from "effect/rpc"
import { createServer } from "node:http"
import { join } from "node:path"
import { backendAt } from "../support/backend.ts"
import { AnswerWorker } from "./answer.ts"
import { Conversation, conversation } from "./conversation.ts"
import { OpenAiModel } from "./models/openAi.ts"
import { ScriptedModel } from "./models/scripted.ts"
import { Organisation, OrganisationHost } from "./organisation.ts"
import { Rpcs } from "./protocol.ts"

const { AGENT_STORE: store = ".data/agent.db", OPENAI_API_KEY, PORT } = process.env

const Routes = RpcServer.layerHttp({ group: Rpcs, path: "/rpc", protocol: "websocket" }).pipe(
  Layer.provide([
    DgenProxyServer.layerRpcHandlers(Conversation, { views: { state: (state) => state }, events: (tokens) => tokens }),
    DgenProxyServer.layerRpcHandlers(Organisation, { views: { state: (state) => state } }),
    RpcSerialization.layerJson
  ]),
  Layer.merge(HttpStaticServer.layer({ root: join(import.meta.dirname, "page/dist") }))
)

const Server = NodeHttpServer.layer(createServer, {
  host: "127.0.0.1",
  port: Number(PORT || 3000),
  websocket: { maxPayload: 1_000_000 },
  gracefulShutdownTimeout: "10 seconds"
})

const Http = HttpRouter.serve(Routes, { disableLogger: true, disableListenLog: true }).pipe(
  DgenProxyServer.endSubscriptionsFirst,
  Layer.provide(Server)
)

// The HTTP server and the worker stop together, and before the host and the engine that they use.
Layer.merge(Http, AnswerWorker).pipe(
  Layer.provide([Conversation.layerHost(conversation), OrganisationHost]),
  Layer.provide([DgenWorkflow.layer(), OPENAI_API_KEY ? OpenAiModel : ScriptedModel]),
  Layer.provide(Tenant.layer(["demo", "agent"])),
  Layer.provide(backendAt(store)),
  Layer.launch,
  NodeRuntime.runMain
)
