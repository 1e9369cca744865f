import { Effect, Layer } from "effect"
import { Tenant } from "effect-dgen"
import { HttpRouter, HttpServerResponse } from "effect/http"

// A ping waits behind no other work, so a busy process stays ready.
const checkStore = Effect.match(Effect.timeout(Tenant.ping, "1 second"), {
  onSuccess: () => HttpServerResponse.text("ready\n"),
  onFailure: () =>
    HttpServerResponse.text("the store is unavailable\n", { status: 503 })
})

export const HealthRoutes = Layer.merge(
  HttpRouter.add("GET", "/alive", HttpServerResponse.text("alive\n")),
  HttpRouter.add("GET", "/ready", checkStore)
)
