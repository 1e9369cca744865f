/** Serves the shop with the real Stripe. It does not start without `STRIPE_SECRET_KEY` and `STRIPE_WEBHOOK_SECRET`. */
import { NodeHttpServer, NodeRuntime } from "@effect/platform-node"
import { Config, Layer } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { HttpRouter } from "effect/http"
import { createServer } from "node:http"
import { Store, Workers } from "./app.ts"
import { StripeLive } from "./payment/stripe.ts"
import { Routes } from "./routes.ts"
import { OrderHost } from "./shop.ts"

const Server = NodeHttpServer.layerConfig(createServer, {
  host: Config.succeed("127.0.0.1"),
  port: Config.withDefault(Config.Port("PORT"), 3000)
})

// HTTP and the workers stop first, then the host and the engine that they use, and then the store.
Layer.merge(Layer.provide(HttpRouter.serve(Routes), Server), Workers).pipe(
  Layer.provide([OrderHost, DgenWorkflow.layer()]),
  Layer.provide(Store),
  Layer.provide(StripeLive),
  Layer.launch,
  NodeRuntime.runMain
)
