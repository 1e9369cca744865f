import { NodeHttpServer, NodeRuntime } from "@effect/platform-node"
import { Config, Layer } from "effect"
import { DgenProxyServer } from "effect-dgen"
import { HttpRouter } from "effect/http"
import { createServer } from "node:http"
import { ApiRoutes } from "./api.ts"
import { Hosts, Workers } from "./app.ts"
import { HealthRoutes } from "./health.ts"
import { Store } from "./store.ts"

const Server = NodeHttpServer.layerConfig(createServer, {
  host: Config.withDefault(Config.String("HOST"), "127.0.0.1"),
  port: Config.withDefault(Config.Port("PORT"), 3000),
  gracefulShutdownTimeout: Config.succeed("10 seconds")
})

const Http = HttpRouter.serve(Layer.merge(ApiRoutes, HealthRoutes)).pipe(
  DgenProxyServer.endSubscriptionsFirst,
  Layer.provide(Server)
)

// Merged layers stop together, and before the layers that are provided to them.
// So HTTP and the workers stop first, then the hosts, and then the store.
Layer.merge(Http, Workers).pipe(
  Layer.provide(Hosts),
  Layer.provide(Store),
  Layer.launch,
  NodeRuntime.runMain
)
