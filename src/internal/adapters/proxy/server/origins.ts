/**
 * Recognizes a browser's cross-origin requests, so that another site cannot use a visitor's cookie against the proxies
 * or the dashboard (CSRF). The check reads only headers that a page cannot set. Other clients can forge them, but do
 * not have a visitor's cookie.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { HttpServerRequest } from "effect/http/HttpServerRequest"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { SocketServerRequest } from "../../../base/platform/effectInternals.ts"
import { CrossOriginRequest } from "../definition/errors.ts"
import type { Exposure } from "../definition/options.ts"

interface RequestHead {
  readonly headers: Readonly<Record<string, string | undefined>>
  readonly originalUrl?: string
}

/** Returns `undefined` for an invalid URL, such as the origin `null` of a sandboxed page. */
const hostOf = (url: string): string | undefined => URL.canParse(url) ? new URL(url).host : undefined

/** Returns the host to which a request was sent. A `Request` of the Fetch API may have it only in its URL. */
export const requestHost = ({ headers, originalUrl = "" }: RequestHead): string | undefined =>
  (headers["host"] ?? headers[":authority"] ?? hostOf(originalUrl))?.toLowerCase()

/** Returns whether the browser's headers mark a request as cross-origin. */
export const isCrossOrigin = (request: RequestHead): boolean => {
  const { origin, "sec-fetch-site": site } = request.headers
  // The browser's own verdict holds even if a reverse proxy has replaced `Host`. Plain HTTP and WebSockets can lack it.
  if (site === "same-origin") return false
  if (site !== undefined && site !== "none") return true
  if (origin === undefined) return false
  // An origin omits the default port of its scheme, which a reverse proxy may add to `Host`.
  const defaultPort = origin.startsWith("https:") ? /:443$/ : /:80$/
  return (hostOf(origin) ?? origin) !== requestHost(request)?.replace(defaultPort, "")
}

/** Returns whether a request has credentials that a browser adds by itself, whichever page sends the request. */
const hasBrowserCredentials = ({ headers }: RequestHead): boolean =>
  headers["cookie"] !== undefined || /^(basic|digest|negotiate|ntlm) /i.test(headers["authorization"] ?? "")

/**
 * Fails if a page that the group does not allow has sent the current request with a visitor's credentials. For an RPC, it
 * checks the HTTP request or WebSocket handshake that has carried it, because a page can set any header of the RPC itself.
 */
export const requireAllowedOrigin = ({ limits, server, tag }: Exposure): Effect.Effect<void, CrossOriginRequest> =>
  Effect.contextWith((context: Context.Context<never>) => {
    const request = Context.getOrUndefined(context, SocketServerRequest) ??
      Context.getOrUndefined(context, HttpServerRequest)
    if (request === undefined || !hasBrowserCredentials(request) || !isCrossOrigin(request)) return Effect.void
    const { origin = "null" } = request.headers
    if (limits.allowedOrigins?.includes(origin)) return Effect.void
    return Effect.fail(new CrossOriginRequest({ server, tag, origin: sanitizeText(origin) }))
  })
