/** One process. It serves the derived API and the Hono routes on one port, until it receives SIGTERM. */
import { NodeHttpServer } from "@effect/platform-node"
import { Effect, Layer } from "effect"
import { DgenProxyServer } from "effect-dgen"
import { HttpEffect, HttpRouter, HttpServer } from "effect/http"
import { once } from "node:events"
import { createServer } from "node:http"
import { ApiLive } from "./api.ts"
import { dgen } from "./app.ts"
import { CheckoutWorker } from "./checkout.ts"
import { routes } from "./routes.ts"

const HonoLive = HttpRouter.add("*", "/*", HttpEffect.fromWebHandler(async (request) => routes.fetch(request)))

const HttpLive = HttpRouter.serve(Layer.merge(ApiLive, HonoLive), { disableLogger: true, disableListenLog: true }).pipe(
  DgenProxyServer.endSubscriptionsFirst,
  Layer.tap(() => HttpServer.addressFormattedWith((url) => Effect.sync(() => process.send?.(url)))),
  Layer.provide(
    NodeHttpServer.layer(createServer, {
      host: "127.0.0.1",
      port: Number(process.env["PORT"] || 3000),
      gracefulShutdownTimeout: "10 seconds"
    })
  )
)

// The HTTP server and the worker stop together. The disposal then stops the host and the engine that they use.
const Service = Layer.merge(HttpLive, CheckoutWorker)

const shutdown = once(process, "SIGTERM")
await dgen.run(Effect.provide(Effect.promise(() => shutdown), Service))
await dgen.dispose()
