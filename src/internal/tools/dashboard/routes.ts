/**
 * The routes of a dashboard: its page, looks, and changes, each behind the gate. Nothing of the store is read before the
 * gate let a request pass.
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

/** A store that is away is asked again and again: whoever looks is told before. */
const LOOK_MILLIS = 10_000

/** What the routes ask of the store; whatever fails there fails with what may be said of it. */
export interface Source {
  readonly tenant: ReadonlyArray<string>
  readonly store: string
  readonly look: (query: Query) => Effect.Effect<object, Refused>
  readonly mend: (mend: MendServer | MendJobs) => Effect.Effect<string, Refused>
}

/** Where the page and all else lies, without a slash at the end; empty for the root. */
export interface Place {
  readonly base: string
  /** How a browser signs in; `undefined` if the application identifies requesters. */
  readonly session: Session | undefined
}

const LOOKS = ["overview", "servers", "server", "jobs", "schedules"] as const

const UNFORESEEN = new Refused({ status: 500, message: "That failed in a way that nobody foresaw: the log says how." })

const inTime = <A>(look: Effect.Effect<A, Refused>): Effect.Effect<A, Refused> =>
  Effect.timeoutOrElse(look, {
    duration: LOOK_MILLIS,
    orElse: () =>
      Effect.fail(new Refused({ status: 504, message: "The store does not answer: this page goes on asking." }))
  })

/** Answers with what is refused, and with what went wrong. */
const settle = (
  effect: Effect.Effect<HttpServerResponse.HttpServerResponse, Refused>,
  answer: (refused: Refused) => HttpServerResponse.HttpServerResponse
): Effect.Effect<HttpServerResponse.HttpServerResponse> =>
  effect.pipe(
    Effect.catchTag("Refused", (refused) => Effect.succeed(answer(refused))),
    Effect.catchDefect((defect) => Effect.as(logError("the dashboard failed", defect), answer(UNFORESEEN)))
  )

/** Adds all routes to a router. */
export const add = Effect.fnUntraced(function*(router: HttpRouter, gate: Gate, source: Source, place: Place) {
  const { base, session } = place
  const checkPage = (request: HttpServerRequest) => checkAccess(gate, { ...PAGE, tenant: source.tenant, request })

  /** Runs an operation on the value that `authorize` accepted. */
  const authorized = Effect.fnUntraced(function*<Asked extends Query | MendServer | MendJobs, A>(
    request: HttpServerRequest,
    parse: Effect.Effect<Asked, Refused>,
    run: (asked: Asked) => Effect.Effect<A, Refused>
  ) {
    // A malformed request has no subject. Only a requester that may open the page learns what is wrong with it.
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
  yield* api("write", "mend", (request) => {
    const change = Effect.flatMap(readBody(request, checkPage(request)), changeOf)
    return Effect.map(authorized(request, change, source.mend), (message) => ({ message }))
  })
  if (session === undefined) return
  yield* api("write", "session", (request) => {
    const secret = session.exchange(request)
    return secret === undefined ? Effect.fail(DENIED) : Effect.succeed({ session: secret })
  })
})

/** The page with its files. */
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

  // the page names its files from where it lies: behind a slash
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
