/**
 * The dashboard's routes: static files, queries and mutations. The store is not read until a request has passed the
 * access policy, except to record that a signed-in user was denied a mutation.
 *
 * A request is parsed into a `Plan`, which runs it. The application's `authorize` decides all reads together, and each
 * write by the name of its operation.
 */
import * as Effect from "effect/Effect"
import type { HttpRouter } from "effect/http/HttpRouter"
import type { HttpServerRequest } from "effect/http/HttpServerRequest"
import type * as HttpServerResponse from "effect/http/HttpServerResponse"
import type { Tenant } from "../../../Tenant.ts"
import { logError, logWarning } from "../../base/telemetry/logging.ts"
import type { Failure } from "../admin/operation/operation.ts"
import {
  type AccessPolicy,
  allowedWrites,
  checkOrigin,
  checkRead,
  checkWrite,
  DENIED,
  RequestError
} from "./api/authorization.ts"
import type { Params, Plan } from "./api/endpoint.ts"
import { MUTATIONS, parseMutation } from "./api/operations.ts"
import type { About, Permissions } from "./api/types.ts"
import * as Assets from "./assets.ts"
import { readBody, readParams } from "./body.ts"
import { QUERIES } from "./endpoints.ts"
import * as Responses from "./responses.ts"
import type { Session } from "./session.ts"

/**
 * Timeout for a query, in milliseconds. Without it, a request would wait while transactions retry against an
 * unavailable store.
 */
const QUERY_TIMEOUT_MILLIS = 10_000

/** The routes' access to the store. Its errors are safe to send to the client. */
export interface DashboardSource {
  readonly tenant: ReadonlyArray<string>
  readonly store: string
  /** Whether the store refuses every write. */
  readonly isReadOnly: boolean
  /** Returns the store's last error during a wait that ends now. It can contain host and user names, so it is only logged. */
  readonly lastStoreError: (waitedMillis: number) => Effect.Effect<string | undefined>
  /** Runs a step whose result is not sent, such as recording a denied mutation in the audit trail. */
  readonly runInTenant: <A>(effect: Effect.Effect<A, Failure, Tenant>) => Effect.Effect<A, RequestError>
  readonly run: <A>(plan: Plan<A>) => Effect.Effect<A, RequestError>
}

/**
 * Where and how the routes are mounted. `base` is the path prefix without a trailing slash, and is empty for the root.
 */
export interface MountOptions {
  readonly base: string
  /** The sign-in session. `undefined` if the application authenticates requests. */
  readonly session: Session | undefined
}

const parseParams = ({ url }: HttpServerRequest): Params => {
  const entries = Array.from(new URLSearchParams(url.includes("?") ? url.slice(url.indexOf("?")) : ""))
  // The last entry of a name wins, so reverse them to keep the first.
  return Object.fromEntries(entries.filter(([, value]) => value !== "").toReversed())
}

const INTERNAL_ERROR = new RequestError({
  status: 500,
  message: "Internal error. See the dashboard server's log for details."
})

const failWithTimeout = Effect.fnUntraced(function*(source: DashboardSource) {
  const message = "The store did not respond in time. The page will keep retrying."
  const storeError = yield* source.lastStoreError(QUERY_TIMEOUT_MILLIS)
  if (storeError === undefined) return yield* new RequestError({ status: 504, message })
  yield* logWarning(`a store operation of the dashboard timed out. The store's last error was ${storeError}`)
  return yield* new RequestError({
    status: 504,
    message: `${message} See the dashboard server's log for the store's last error.`
  })
})

const withQueryTimeout = <A>(source: DashboardSource, query: Effect.Effect<A, RequestError>) =>
  Effect.timeoutOrElse(query, { duration: QUERY_TIMEOUT_MILLIS, orElse: () => failWithTimeout(source) })

const OTHER_TENANT = new RequestError({
  status: 409,
  message: "This address now serves another tenant or store than this page shows. Nothing was changed. Reload the page."
})

/**
 * Refuses the request of a page that shows another tenant. An application can choose the tenant by a cookie that another tab has
 * changed, and the CLI can be restarted on the same port. A dialog would then change an object of the same name in the wrong tenant.
 */
const checkShownTenant = (
  { store, tenant }: DashboardSource,
  { headers: { "x-effect-dgen-tenant": shown } }: HttpServerRequest
): Effect.Effect<void, RequestError> =>
  shown === undefined || shown === encodeURIComponent(JSON.stringify([store, tenant]))
    ? Effect.void
    : Effect.fail(OTHER_TENANT)

/** Converts request errors to responses. A defect is logged and becomes a 500. */
const handleErrors = <A, B>(
  effect: Effect.Effect<A, RequestError>,
  toResponse: (error: RequestError) => B
): Effect.Effect<A | B> =>
  effect.pipe(
    Effect.catchTag("RequestError", (error) => Effect.succeed(toResponse(error))),
    Effect.catchDefect((defect) =>
      Effect.as(logError("internal error in a dashboard request", defect), toResponse(INTERNAL_ERROR))
    )
  )

/** Adds all routes to a router. */
export const add = Effect.fnUntraced(
  function*(router: HttpRouter, policy: AccessPolicy, source: DashboardSource, mount: MountOptions) {
    const { base, session } = mount
    const { store, tenant } = source
    const checkReader = (request: HttpServerRequest) =>
      Effect.andThen(checkRead(policy, { tenant, request }), checkShownTenant(source, request))

    /** Parses a request, authorizes its plan, and runs that plan. */
    const authorized = Effect.fnUntraced(function*<A>(
      request: HttpServerRequest,
      parse: Effect.Effect<Plan<A>, RequestError>
    ) {
      // A malformed request has no plan. Only a requester that may read receives the validation error.
      const plan = yield* Effect.tapError(parse, (error) => error === DENIED ? Effect.void : checkReader(request))
      const { mutation: operation, onDenied = Effect.void } = plan
      if (operation === undefined) {
        yield* checkReader(request)
        return yield* withQueryTimeout(source, source.run(plan))
      }
      // A failure to record the denial is ignored, so that a denied requester does not even learn that the store is
      // down.
      const record = () =>
        policy.readOnly ? Effect.void : Effect.ignore(withQueryTimeout(source, source.runInTenant(onDenied)))
      yield* Effect.tapError(checkWrite(policy, { tenant, request }, operation), record)
      yield* checkShownTenant(source, request)
      return yield* source.run(plan)
    })

    const api = (
      method: "GET" | "POST",
      name: string,
      handler: (request: HttpServerRequest) => Effect.Effect<object, RequestError>
    ) =>
      router.add(method, `${base}/api/${name}` as "/", (request) =>
        handleErrors(
          Effect.map(Effect.flatMap(checkOrigin(policy, request, method), () => handler(request)), Responses.json),
          Responses.jsonError
        ))

    yield* addPage(router, policy, mount, session === undefined ? checkReader : () => Effect.void)

    const about: About = { tenant, store, readOnly: policy.readOnly }
    yield* api("GET", "about", (request) => Effect.as(checkReader(request), about))
    // It is a POST with the header of a write, so that `authorize` sees a request like that of a mutation.
    yield* api("POST", "permissions", (request) =>
      checkReader(request).pipe(
        Effect.andThen(allowedWrites(policy, { tenant, request }, MUTATIONS)),
        Effect.map((operations): Permissions => ({ operations }))
      ))
    for (const { isPrivate, parse, path } of QUERIES) {
      yield* api(isPrivate ? "POST" : "GET", path, (request) => {
        const params = isPrivate ? readParams(request, checkReader(request)) : Effect.succeed(parseParams(request))
        return authorized(request, Effect.flatMap(params, parse))
      })
    }
    yield* router.add("POST", `${base}/api/mutate` as "/", (request) =>
      Responses.withProgress((show) => {
        const mutation = Effect.gen(function*() {
          const body = yield* readBody(request, checkReader(request))
          return yield* parseMutation(body, yield* policy.identify(request), show)
        })
        const result = Effect.andThen(checkOrigin(policy, request, "POST"), authorized(request, mutation))
        return handleErrors(
          Effect.map(result, (reply) => ({ status: 200, ...reply })),
          ({ message, refusal, status }) => ({ status, message, refusal })
        )
      }))
    if (session === undefined) return
    yield* api("POST", "session", (request) => {
      const secret = session.exchange(request)
      return secret === undefined ? Effect.fail(DENIED) : Effect.succeed({ session: secret })
    })
  }
)

/** Adds the routes of the HTML page and its assets. */
const addPage = Effect.fnUntraced(function*(
  router: HttpRouter,
  policy: AccessPolicy,
  { base, session }: MountOptions,
  check: (request: HttpServerRequest) => Effect.Effect<void, RequestError>
) {
  const assets = yield* Assets.load
  const serve = (path: string, respond: (request: HttpServerRequest) => HttpServerResponse.HttpServerResponse) =>
    router.add("GET", `${base}/${path}` as "/", (request) =>
      handleErrors(
        Effect.map(Effect.andThen(checkOrigin(policy, request, "page"), check(request)), () => respond(request)),
        Responses.textError
      ))
  const html = assets["index.html"]
  // The CLI's own HTTP server has no prefix. `URL` escapes the characters that could end an attribute.
  yield* serve(
    "",
    ({ originalUrl }) =>
      session === undefined
        ? Responses.page(html, URL.parse(originalUrl, "http://host")?.pathname ?? "/")
        : Responses.asset(html)
  )
  for (const name of Assets.NAMES) yield* serve(name, () => Responses.asset(assets[name]))
})
