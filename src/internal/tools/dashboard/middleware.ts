/**
 * Serves the dashboard's routes as a middleware of Express or of another server that has Node's requests, so that an
 * application without Effect's HTTP server can mount the dashboard behind its own sign-in.
 *
 * Owner: the tenant layer. The first request builds the routes in its scope, and so does the first after a hot reload.
 */
// @effect-diagnostics asyncFunction:off
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as HttpEffect from "effect/http/HttpEffect"
import * as HttpRouter from "effect/http/HttpRouter"
import { HttpServerRequest } from "effect/http/HttpServerRequest"
import type * as Layer from "effect/Layer"
import * as Option from "effect/Option"
import * as Scope from "effect/Scope"
import type { IncomingMessage, ServerResponse } from "node:http"
import type { Runtime } from "../../../promise/DgenPromise.ts"
import type { Tenant } from "../../../Tenant.ts"
import { runClean } from "../../base/platform/asyncContext.ts"
import { logError } from "../../base/telemetry/logging.ts"
import { telemetrySettings } from "../../base/telemetry/settings.ts"
import { CurrentTenant, type TenantRuntime } from "../../store/tenant/service.ts"
import { forward, type WebHandler } from "./nodeRequests.ts"

/** The host of a request without a `Host` header. It matches no origin and none of the allowed hosts. */
const UNKNOWN_HOST = "unknown.invalid"

const nodeRequests = new WeakMap<object, IncomingMessage>()

/** Returns the request that the middleware has received, with whatever earlier middleware has added to it. */
export const nodeRequestOf = ({ source }: HttpServerRequest): IncomingMessage => nodeRequests.get(source)!

/** Express's `ip` follows the application's setting of which proxies to trust. */
const withAddress = (request: HttpServerRequest): HttpServerRequest => {
  const { ip, socket }: IncomingMessage & { readonly ip?: string } = nodeRequestOf(request)
  return request.modify({ remoteAddress: Option.fromUndefinedOr(ip ?? socket.remoteAddress) })
}

/** A request outside `base`, which has no trailing slash, goes to the next middleware. */
export const makeMiddleware = (
  runtime: Pick<Runtime, "run">,
  base: string,
  routes: Layer.Layer<never, never, HttpRouter.HttpRouter | Tenant>
) => {
  const build = Effect.fnUntraced(
    function*(tenant: TenantRuntime): Effect.fn.Return<WebHandler, never, Tenant> {
      const app = yield* Scope.provide(HttpRouter.toHttpEffect(routes), tenant.scope)
      // Each request runs in a new fiber, which would otherwise lack the application's logger.
      const telemetry = Context.makeUnsafe<never>(telemetrySettings(yield* Effect.context<never>()))
      return HttpEffect.toWebHandlerWith<never, Scope.Scope | HttpServerRequest>(telemetry)(
        Effect.updateService(app, HttpServerRequest, withAddress)
      )
    },
    Effect.tapDefect((defect) => logError("the dashboard cannot start", defect))
  )
  const handlerOf = memoize((tenant: TenantRuntime) => runClean(() => runtime.run(build(tenant))))
  return (request: IncomingMessage, response: ServerResponse, next?: () => void): void => {
    if (next !== undefined && !`${request.url?.split("?", 1)[0]}/`.startsWith(`${base}/`)) return next()
    forward(request, response, UNKNOWN_HOST, async (webRequest) => {
      nodeRequests.set(webRequest, request)
      const handle = await runtime.run(CurrentTenant).then(handlerOf).catch(() => undefined)
      return handle?.(webRequest) ?? new Response("The dashboard is not running.\n", { status: 503 })
    })
  }
}
