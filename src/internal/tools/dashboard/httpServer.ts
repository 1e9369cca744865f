/**
 * The standalone HTTP server of the dashboard: a Node server on the loopback interface that forwards to Effect's
 * router.
 *
 * 1. The access policy refuses a request whose `Host` is not the bound address. A request whose target is an absolute
 *    URL is refused before routing.
 * 2. Closing the scope stops the server, closes all connections and interrupts in-flight requests.
 */
import * as Effect from "effect/Effect"
import * as HttpEffect from "effect/http/HttpEffect"
import * as HttpRouter from "effect/http/HttpRouter"
import type { HttpServerRequest } from "effect/http/HttpServerRequest"
import * as Schema from "effect/Schema"
import type * as Scope from "effect/Scope"
import { createServer, type Server } from "node:http"
import type { AddressInfo } from "node:net"
import { formatThrownMessage } from "../../base/diagnostics/formatError.ts"
import { localOperator } from "../admin/audit/auditedMutation.ts"
import type { AccessPolicy } from "./api/authorization.ts"
import { forward } from "./nodeRequests.ts"
import { add, type DashboardSource } from "./routes.ts"
import * as Session from "./session.ts"

const LOOPBACK = "127.0.0.1"

/** The HTTP server could not listen on its port. */
export class ServeFailed extends Schema.TaggedError<ServeFailed>("effect-dgen/Dashboard/ServeFailed")("ServeFailed", {
  message: Schema.String
}) {}

export interface ServeOptions {
  /** The port to listen on, or 0 for any free port. */
  readonly port: number
  readonly readOnly: boolean
  readonly source: DashboardSource
}

/** Serves a dashboard until the scope closes. Returns the `url` with the single-use sign-in token, and its `origin`. */
export const serve = Effect.fnUntraced(function*({ port, readOnly, source }: ServeOptions) {
  const server = yield* listen(port)
  const boundPort = (server.address() as AddressInfo).port
  const host = `${LOOPBACK}:${boundPort}`
  const session = Session.make()
  const policy: AccessPolicy = {
    hosts: new Set([host]),
    readOnly: readOnly || source.isReadOnly,
    authorize: ({ request }) => Effect.sync(() => session.isSignedIn(request)),
    // Only the account that started the command has received the token.
    identify: (request) =>
      Effect.sync(() => session.isSignedIn(request) ? localOperator("dashboard") : { tool: "dashboard" })
  }
  const routes = HttpRouter.use((router) => add(router, policy, source, { base: "", session }))
  const app = yield* HttpRouter.toHttpEffect(routes)
  const context = yield* Effect.context<Scope.Scope>()
  const handle = HttpEffect.toWebHandlerWith<Scope.Scope, Scope.Scope | HttpServerRequest>(context)(app)
  server.on("request", (request, response) => forward(request, response, host, handle))
  return { url: `http://${host}/#token=${session.token}`, origin: `http://${host}` }
})

const listen = (port: number): Effect.Effect<Server, ServeFailed, Scope.Scope> =>
  Effect.acquireRelease(
    Effect.callback<Server, ServeFailed>((resume) => {
      const server = createServer()
      server.once("error", (cause) =>
        resume(
          Effect.fail(new ServeFailed({ message: `cannot listen on port ${port}: ${formatThrownMessage(cause)}` }))
        ))
      server.listen(port, LOOPBACK, () => resume(Effect.succeed(server)))
    }),
    (server) =>
      Effect.callback<void>((resume) => {
        server.close(() => resume(Effect.void))
        server.closeAllConnections()
      })
  )
