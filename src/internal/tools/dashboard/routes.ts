/**
 * The dashboard's routes: static files, queries and mutations. The store is not read until a request has passed the
 * access policy.
 */
import * as Effect from "effect/Effect"
import type { HttpRouter } from "effect/http/HttpRouter"
import type { HttpServerRequest } from "effect/http/HttpServerRequest"
import * as HttpServerResponse from "effect/http/HttpServerResponse"
import { logError } from "../../telemetry/logging.ts"
import type { About } from "./apiTypes.ts"
import * as Assets from "./assets.ts"
import { checkAccess, checkOrigin, DENIED, type Gate, Refused } from "./authorization.ts"
import { readBody } from "./body.ts"
import { changeOf, type MendJobs, type MendServer, PAGE, type Query, queryOf, subjectOf } from "./requests.ts"
import * as Answers from "./responses.ts"
import type { Session } from "./session.ts"
import { withSuggestion } from "./suggestions.ts"

/**
 * Timeout for a query, in milliseconds. Without it, a request would wait while transactions retry against an
 * unavailable store.
 */
const LOOK_MILLIS = 10_000

/** The routes' access to the store. Its errors are safe to send to the client. */
export interface Source {
  readonly tenant: ReadonlyArray<string>
  readonly store: string
  readonly look: (query: Query) => Effect.Effect<object, Refused>
  readonly mend: (mend: MendServer | MendJobs) => Effect.Effect<string, Refused>
}

/**
 * Where and how the routes are mounted. `base` is the path prefix without a trailing slash, and is empty for the root.
 */
export interface Place {
  readonly base: string
  /** The sign-in session. `undefined` if the application authenticates requests. */
  readonly session: Session | undefined
}

const LOOKS = ["overview", "servers", "server", "jobs", "schedules"] as const

const UNFORESEEN = new Refused({ status: 500, message: "Internal error. See the dashboard server's log for details." })

const inTime = <A>(look: Effect.Effect<A, Refused>): Effect.Effect<A, Refused> =>
  Effect.timeoutOrElse(look, {
    duration: LOOK_MILLIS,
    orElse: () =>
      Effect.fail(new Refused({ status: 504, message: "The store did not respond in time. The page will keep retrying." }))
  })

/** Converts request errors to responses. A defect is logged and becomes a 500. */
const settle = (
  effect: Effect.Effect<HttpServerResponse.HttpServerResponse, Refused>,
  answer: (refused: Refused) => HttpServerResponse.HttpServerResponse
): Effect.Effect<HttpServerResponse.HttpServerResponse> =>
  effect.pipe(
    Effect.catchTag("Refused", (refused) => Effect.succeed(answer(refused))),
    Effect.catchDefect((defect) => Effect.as(logError("internal error in a dashboard request", defect), answer(UNFORESEEN)))
  )

/** Adds all routes to a router. */
export const add = Effect.fnUntraced(function*(router: HttpRouter, gate: Gate, source: Source, place: Place) {
  const { base, session } = place
  const checkPage = (request: HttpServerRequest) => checkAccess(gate, { ...PAGE, tenant: source.tenant, request })

  /** Parses a request, authorizes the parsed value, and runs the operation on that same value. */
  const authorized = Effect.fnUntraced(function*<Asked extends Query | MendServer | MendJobs, A>(
    request: HttpServerRequest,
    parse: Effect.Effect<Asked, Refused>,
    run: (asked: Asked) => Effect.Effect<A, Refused>
  ) {
    // A malformed request has no subject. Only a requester that may open the page receives the validation error.
    const asked = yield* Effect.tapError(parse, (refused) => refused === DENIED ? Effect.void : checkPage(request))
    const access = { ...subjectOf(asked), tenant: source.tenant, request }
    yield* checkAccess(gate, access)
    return yield* withSuggestion(gate, access, run(asked))
  })

  const api = (
    kind: "read" | "write",
    name: string,
    answer: (request: HttpServerRequest) => Effect.Effect<object, Refused>
  ) =>
    router.add(kind === "read" ? "GET" : "POST", `${base}/api/${name}` as "/", (request) =>
      settle(
        Effect.map(Effect.flatMap(checkOrigin(gate, request, kind), () => answer(request)), Answers.json),
        Answers.refused
      ))

  yield* addPage(router, gate, base, session === undefined ? checkPage : () => Effect.void)

  const about: About = { tenant: source.tenant, store: source.store, readOnly: gate.readOnly }
  yield* api("read", "about", (request) => Effect.as(checkPage(request), about))
  for (const look of LOOKS) {
    yield* api(
      "read",
      look,
      (request) => authorized(request, queryOf(look, request), (query) => inTime(source.look(query)))
    )
  }
  yield* api("write", "mutate", (request) => {
    const change = Effect.flatMap(readBody(request, checkPage(request)), changeOf)
    return Effect.map(authorized(request, change, source.mend), (message) => ({ message }))
  })
  if (session === undefined) return
  yield* api("write", "session", (request) => {
    const secret = session.exchange(request)
    return secret === undefined ? Effect.fail(DENIED) : Effect.succeed({ session: secret })
  })
})

/** Adds the routes of the HTML page and its assets. */
const addPage = Effect.fnUntraced(function*(
  router: HttpRouter,
  gate: Gate,
  base: string,
  check: (request: HttpServerRequest) => Effect.Effect<void, Refused>
) {
  const assets = yield* Assets.load
  const show = (name: Assets.AssetName, request: HttpServerRequest) =>
    Effect.as(check(request), Answers.asset(assets[name], request.headers["accept-encoding"]))
  const behind = (
    request: HttpServerRequest,
    answer: Effect.Effect<HttpServerResponse.HttpServerResponse, Refused>
  ) => settle(Effect.andThen(checkOrigin(gate, request, "page"), answer), Answers.refusedPage)

  // The page uses relative URLs for its assets, so its own URL must end with a slash.
  const away = Answers.safe(HttpServerResponse.redirect(`.${base.slice(base.lastIndexOf("/"))}/`, { status: 308 }))
  yield* router.add("GET", `${base}/` as "/", (request) =>
    behind(
      request,
      request.url.split("?", 1)[0]!.endsWith("/") ? show("index.html", request) : Effect.as(check(request), away)
    ))
  for (const name of Assets.NAMES) {
    yield* router.add("GET", `${base}/${name}` as "/", (request) => behind(request, show(name, request)))
  }
})
