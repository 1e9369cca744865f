/**
 * The shop's HTTP front end. It hosts no servers: it turns requests into messages and waits for the replies. A status
 * above 500 means that the outcome is unknown. Clients can safely retry, because every request is idempotent.
 */
import { NodeHttpServer, NodeRuntime } from "@effect/platform-node"
import { Effect, Layer } from "effect"
import { DgenProxyServer, Tenant, Transaction } from "effect-dgen"
import { HttpRouter, HttpServer, HttpServerResponse } from "effect/http"
import { HttpApiBuilder, HttpApiError } from "effect/http-api"
import { PrometheusMetrics } from "effect/observability"
import { createServer } from "node:http"
import { Order, Stock } from "./definitions.ts"
import { isSupplierToken, Shop, Supplier } from "./protocols.ts"
import { folder, tenantLayer } from "./store.ts"

const SupplierLive = Layer.succeed(Supplier, {
  bearer: (handler, { credential }) =>
    isSupplierToken(credential) ? handler : Effect.fail(new HttpApiError.Unauthorized())
})

const ShopLive = HttpApiBuilder.layer(Shop, { openapiPath: "/openapi.json" }).pipe(
  Layer.provide(DgenProxyServer.layerHttpApi(Shop, "stock", Stock)),
  Layer.provide(DgenProxyServer.layerHttpApi(Shop, "orders", Order)),
  Layer.provide(SupplierLive)
)

// The process is healthy if it can read from the store.
const Health = HttpRouter.add(
  "GET",
  "/health",
  Effect.match(Tenant.transact(Transaction.get(["health"])), {
    onSuccess: () => HttpServerResponse.text("ok"),
    onFailure: ({ message }) => HttpServerResponse.text(message, { status: 503 })
  })
)

const Routes = Layer.mergeAll(ShopLive, Health, PrometheusMetrics.layerHttp())

// Send the listening address to the parent process, if there is one.
const notifyParent = Layer.effectDiscard(
  HttpServer.addressFormattedWith((address) => Effect.sync(() => process.send?.(address)))
)
process.once("disconnect", () => process.exit(1))

const HttpLive = Layer.merge(HttpRouter.serve(Routes, { disableLogger: true, disableListenLog: true }), notifyParent)
  .pipe(
    Layer.provide(NodeHttpServer.layer(createServer, { port: Number(process.env["PORT"] ?? 0) })),
    Layer.provide(tenantLayer(folder))
  )

NodeRuntime.runMain(Layer.launch(HttpLive))
