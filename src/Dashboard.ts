/**
 * A web dashboard that shows a tenant's servers and jobs, their throughput and which servers are stuck, and lets an
 * operator repair them. `layer` mounts it in the application's HTTP server, and `middleware` in Express.
 * `npx effect-dgen dashboard` serves the same dashboard on the loopback interface.
 *
 * Every request, including the request for the page itself, must pass `authorize`. Cross-origin requests are refused,
 * and writes require a custom header that an HTML form cannot send. Stored data is always rendered as text. Reads are
 * bounded, never conflict with other transactions, and stop when no browser has the page open. With very many servers,
 * statistics can be 30 seconds old.
 *
 * To secure the dashboard:
 *
 * - Provide an `authorize` function that authenticates the user, by an `HttpOnly` and `SameSite` cookie or by a header.
 * - Admit only your own staff, and never customers. A user who may read sees the data of the whole tenant.
 * - Use TLS on any network that you do not control.
 * - Set `hosts` if `authorize` relies on the client's network address.
 * - Do not use cookies on a host name that untrusted servers share, because browsers send a cookie to every port of its
 *   host.
 *
 * @stability unstable
 * @since 0.1.0
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as HttpRouter from "effect/http/HttpRouter"
import { HttpServerRequest } from "effect/http/HttpServerRequest"
import * as Layer from "effect/Layer"
import * as Option from "effect/Option"
import type * as Redacted from "effect/Redacted"
import type * as Scope from "effect/Scope"
import type { IncomingMessage, ServerResponse } from "node:http"
import { throwIfUnknownOption } from "./internal/base/options/unknownOptions.ts"
import { suspendUserEffect } from "./internal/base/telemetry/defects.ts"
import { captureContext, withCapturedContext } from "./internal/base/telemetry/userContext.ts"
import { forOneTenant } from "./internal/store/tenant/otherTenant.ts"
import { makeOperator } from "./internal/tools/admin/audit/auditedMutation.ts"
import { type Access, type AccessPolicy, denyOnFailure, runRule } from "./internal/tools/dashboard/api/authorization.ts"
import { makeMiddleware, nodeRequestOf } from "./internal/tools/dashboard/middleware.ts"
import * as Routes from "./internal/tools/dashboard/routes.ts"
import * as Source from "./internal/tools/dashboard/source.ts"
import { makeTenantCheck } from "./internal/tools/dashboard/tenantCheck.ts"
import type { Runtime } from "./promise/DgenPromise.ts"
import type { Tenant } from "./Tenant.ts"

export type { Access } from "./internal/tools/dashboard/api/authorization.ts"
export type { Operation } from "./internal/tools/dashboard/api/types.ts"

/**
 * Options for mounting the dashboard.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface Options<E, R> {
  /**
   * Decides whether a request is allowed, on any object of the tenant. It decides all reads together, and gets an
   * `operation` only for a write. Only `true` allows the request. A failure or defect is logged and denies it.
   */
  readonly authorize: (access: Access) => Effect.Effect<boolean, E, R>
  /**
   * Returns the name of the signed-in user for the audit trail, or `undefined` if there is none. It is called for each
   * mutation. Default: records have no user.
   *
   * - If it fails or dies, that is logged, and the mutation is denied.
   * - Without a user, an allowed mutation logs a warning, and a denied one is not recorded.
   */
  readonly identify?: ((request: HttpServerRequest) => Effect.Effect<string | undefined, E, R>) | undefined
  /** The URL path of the dashboard. Default: `/dgen`. */
  readonly path?: `/${string}` | undefined
  /** Refuses all mutations, as does a store that was opened only for reading. Default: `false`. */
  readonly readOnly?: boolean | undefined
  /**
   * Shows states and messages even if the store has no manifest for their definition. Only the manifest says which
   * fields are secret, so such values are shown without redaction. Default: `false`.
   */
  readonly values?: boolean | undefined
  /** The allowed values of the `Host` header, such as `admin.example.com`. Default: any host. */
  readonly hosts?: ReadonlyArray<string> | undefined
  /**
   * The secret that encrypts the cursors of lists, which can contain redacted concurrency keys. Give all processes
   * behind one load balancer the same long, random secret. Default: a new one for each layer.
   */
  readonly cursorSecret?: Redacted.Redacted<string> | undefined
}

/**
 * Adds the dashboard of a tenant to the application's HTTP router. Requires an `HttpRouter`, a `Tenant`, and the
 * services that `authorize` and `identify` use.
 *
 * Call it once for each tenant. A layer that two tenants share dies when it is built for the second. If they share it
 * together with its router, the second tenant's requests get status 500.
 *
 * **Example** (Authorizing by a header that a proxy sets)
 *
 * The proxy must replace these headers in every request, or a customer could send them.
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { HttpRouter, HttpServer } from "effect/http"
 * import { Dashboard, MemoryBackend, Tenant } from "effect-dgen"
 *
 * const dashboard = Dashboard.layer({
 *   path: "/admin/dgen",
 *   identify: (request) => Effect.succeed(request.headers["x-user"]),
 *   authorize: ({ isWrite, request }) =>
 *     Effect.succeed(request.headers["x-role"] === "operator" || (!isWrite && request.headers["x-role"] === "viewer"))
 * }).pipe(
 *   Layer.provide(Tenant.layer(["docs"])),
 *   Layer.provide(MemoryBackend.layer)
 * )
 *
 * // In an application, use HttpRouter.serve(dashboard)
 * const { handler, dispose } = HttpRouter.toWebHandler(Layer.provide(dashboard, HttpServer.layerServices))
 * const fetchAs = (role: string) =>
 *   handler(
 *     new Request("http://localhost/admin/dgen/api/about", { headers: { host: "localhost", "x-role": role } })
 *   )
 * const statuses = [(await fetchAs("viewer")).status, (await fetchAs("guest")).status]
 * await dispose()
 * statuses
 * // => [200, 401]
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category layers
 */
export const layer = <E = never, R = never>(
  options: Options<E, R>
): Layer.Layer<never, never, HttpRouter.HttpRouter | Tenant | Exclude<R, HttpServerRequest | Scope.Scope>> => {
  // Ignoring a misspelt `readOnly` or `hosts` would widen the access.
  const names = ["authorize", "identify", "path", "readOnly", "values", "hosts", "cursorSecret"]
  throwIfUnknownOption("Dashboard", options, names)
  const routes = Layer.effectDiscard(Effect.gen(function*() {
    const { authorize, cursorSecret, hosts, identify, path = "/dgen", readOnly = false, values = false } = options
    const router = yield* HttpRouter.HttpRouter
    const context = captureContext(yield* Effect.context<Exclude<R, HttpServerRequest | Scope.Scope>>())
    const checkTenant = yield* makeTenantCheck(router)
    const source = yield* Source.make({ values, store: "", cursorSecret })
    const call = <A>(option: "authorize" | "identify", request: HttpServerRequest, run: () => Effect.Effect<A, E, R>) =>
      withCapturedContext(
        Effect.scoped(denyOnFailure(option, suspendUserEffect(run))),
        Context.add(context, HttpServerRequest, request) as Context.Context<Exclude<R, Scope.Scope>>
      )
    const policy: AccessPolicy = {
      hosts: hosts === undefined ? undefined : new Set(hosts.map((host) => host.toLowerCase())),
      readOnly: readOnly || source.isReadOnly,
      authorize: (access) =>
        Effect.andThen(
          checkTenant,
          Effect.orElseSucceed(call("authorize", access.request, () => runRule(authorize, access)), () => false)
        ),
      identify: (request) =>
        Effect.map(
          call("identify", request, () => identify?.(request) ?? Effect.undefined),
          (user) => makeOperator("dashboard", user || undefined, Option.getOrUndefined(request.remoteAddress))
        )
    }
    yield* Routes.add(router, policy, source, { base: path.replace(/\/+$/, ""), session: undefined })
  }))
  return forOneTenant("Dashboard.layer", routes)
}

/**
 * The options of `middleware`. Its functions can be `async`, and receive the framework's own request.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface MiddlewareOptions<Request> extends Omit<Options<never, never>, "authorize" | "identify" | "path"> {
  /** Decides whether a request is allowed. Only `true` allows it. An exception is logged and denies it. */
  readonly authorize: (access: Access<Request>) => boolean | PromiseLike<boolean>
  /** Returns the name of the signed-in user for the audit trail, as in `Options`. */
  readonly identify?: ((request: Request) => string | undefined | PromiseLike<string | undefined>) | undefined
  /** The path of the dashboard in the request's `url`, from which Express has removed the mount path. Default: `/`. */
  readonly path?: `/${string}` | undefined
}

/**
 * Returns the dashboard as a middleware for Express, NestJS or Node's own HTTP server, for a runtime of `effect-dgen/promise`:
 * `app.use("/admin/jobs", Dashboard.middleware(dgen, { authorize }))`. It works before and after a body parser, and answers
 * 503 once the runtime is disposed of. Throws a `TypeError` if the runtime or `authorize` is missing.
 *
 * **Example** (In Node's HTTP server)
 *
 * A proxy must replace the header `x-role` in every request, or a customer could send it.
 *
 * ```ts import.meta.vitest
 * import { Dashboard } from "effect-dgen"
 * import { DgenPromise } from "effect-dgen/promise"
 * import { DgenTest } from "effect-dgen/testing"
 * import { once } from "node:events"
 * import { createServer } from "node:http"
 * import type { AddressInfo } from "node:net"
 *
 * const dgen = await DgenPromise.make(DgenTest.layer())
 * const dashboard = Dashboard.middleware(dgen, { authorize: ({ request }) => request.headers["x-role"] === "operator" })
 *
 * const server = createServer(dashboard).listen(0, "127.0.0.1")
 * await once(server, "listening")
 * const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/`
 * const responses = [await fetch(url, { headers: { "x-role": "operator" } }), await fetch(url)]
 * responses.map(({ status }) => status) // => [200, 401]
 * server.close()
 * await dgen.dispose()
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category constructors
 */
export const middleware = <Request extends IncomingMessage = IncomingMessage>(
  runtime: Pick<Runtime, "run">,
  options: MiddlewareOptions<Request>
): (request: Request, response: ServerResponse, next?: () => void) => void => {
  if (typeof runtime?.run !== "function" || typeof options?.authorize !== "function") {
    throw new TypeError("Dashboard.middleware needs the runtime of DgenPromise.make, and the option authorize")
  }
  const { authorize, identify, path = "/" } = options
  const call = <I, A>(use: (input: I) => A | PromiseLike<A>, input: I) =>
    Effect.promise(() => Promise.resolve(input).then(use))
  const routes = layer({
    ...options,
    path,
    authorize: ({ isWrite, operation, request, tenant }) => {
      const access = { operation, isWrite, tenant, request: nodeRequestOf(request) } as Access<Request>
      return runRule((guarded) => call(authorize, guarded), access)
    },
    identify: identify && ((request) => call(identify, nodeRequestOf(request) as Request))
  })
  return makeMiddleware(runtime, path.replace(/\/+$/, ""), routes)
}
