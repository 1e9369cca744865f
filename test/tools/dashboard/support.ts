/**
 * Shared fixtures for the dashboard tests: a `Cart` server, a `letters` job type, helpers that serve a dashboard for
 * them, and an HTTP client that sends requests verbatim, including the `Host` header.
 */
import { it } from "@effect/vitest"
import { DateTime, Effect, Layer, Logger, Redacted, Schedule, Schema, type Scope } from "effect"
import { type Backend, type BackendError, Dashboard, DgenServer, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { HttpEffect, HttpRouter, type HttpServerRequest } from "effect/http"
import * as http from "node:http"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { serve as serveSource } from "../../../src/internal/tools/dashboard/httpServer.ts"
import * as Source from "../../../src/internal/tools/dashboard/source.ts"

const CartState = Schema.Struct({ notes: Schema.Array(Schema.String), pin: Schema.Redacted(Schema.String) })

const payload = { note: Schema.String, pin: Schema.optionalKey(Schema.Redacted(Schema.String)) }

export class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: CartState,
  messages: {
    Add: DgenServer.cast({ payload }),
    /** Crashes unless `paymentGateway.isUp` is set. */
    Pay: DgenServer.cast({ payload }),
    /** Takes the lock and never releases it. */
    Check: DgenServer.cast({ payload, locks: true })
  }
}) {}

export const paymentGateway = { isUp: false }

const withNote = (state: typeof CartState.Type, note: string) => ({ ...state, notes: [...state.notes, note] })

const behaviour = Cart.behaviour({
  init: Effect.succeed({ notes: [], pin: Redacted.make("state's secret") }),
  handlers: {
    Add: ({ note }, state) => DgenServer.noReply(withNote(state, note)),
    Pay: ({ note }, state) =>
      paymentGateway.isUp
        ? DgenServer.noReply(withNote(state, note))
        : Effect.die(new Error(`the gateway refused ${note}`)),
    Check: (_, state) => DgenServer.lock(state)
  }
})

/**
 * Hosts the carts. A message is dead-lettered after two failed delivery attempts, and the locked handler never returns.
 */
export const cartHostLayer = Cart.layerHost(behaviour, {
  deadLetterThreshold: 2,
  lockTimeout: "1 hour",
  restart: Schedule.forever,
  shutdownGrace: 0
}).pipe(Layer.provide(Cart.layerLocked({ Check: () => Effect.never })))

export const Letters = Jobs.make("letters", { data: Schema.Struct({ text: Schema.String }), maxAttempts: 1 })

/** A string that runs scripts and injects elements if a page renders it as HTML. */
export const XSS_PAYLOAD =
  `<img src=x onerror="window.injected=1"><script>window.injected=2</script><b id="injected">"'&lt;\u202e</b>{{constructor}}`

export const cast = (tag: "Add" | "Pay" | "Check", note: string, tuid: ReadonlyArray<string | number> = ["cart", 1]) =>
  Effect.flatMap(Cart.client({ tuid: [...tuid] }), (cart) => cart.cast(tag, { note }))

export { until } from "../../support/until.ts"

export type DashboardTestServices = Tenant.Tenant | Backend.Backend | Scope.Scope

let tenantCount = 0

/** Defines a test that runs on a new in-memory store, or in a new tenant of `backend` if one is given. */
export const test = (
  title: string,
  body: Effect.Effect<void, unknown, DashboardTestServices>,
  backend?: Layer.Layer<Backend.Backend, BackendError.BackendError>
) =>
  it.live(title, () =>
    body.pipe(
      Effect.scoped,
      Effect.provide(
        Tenant.layer(["shop", backend === undefined ? "live" : String(++tenantCount)]).pipe(
          Layer.provideMerge(backend ?? MemoryBackend.layer)
        )
      ),
      Effect.provide(Logger.layer([]))
    ))

export interface ServeOptions {
  readonly readOnly?: boolean
  readonly values?: boolean
  readonly port?: number
  /** Replaces the backend's `begin` for the dashboard's transactions. */
  readonly begin?: Backend.Backend["Service"]["begin"]
}

/** Serves the dashboard of the test's tenant. */
export const serve = ({ begin, port = 0, readOnly = false, values = false }: ServeOptions = {}) =>
  Effect.gen(function*() {
    const tenant = yield* CurrentTenant
    const backend = begin === undefined ? tenant.backend : { ...tenant.backend, begin }
    const source = yield* Effect.provideService(Source.make({ values, store: "memory:" }), CurrentTenant, {
      ...tenant,
      backend
    })
    return yield* serveSource({ port, readOnly, source })
  })

export interface TestRequestOptions {
  readonly method?: string
  readonly headers?: Readonly<Record<string, string>>
  readonly body?: unknown
}

export interface TestResponse {
  readonly status: number
  readonly headers: http.IncomingHttpHeaders
  readonly text: string
  readonly json: any
}

/** Sends an HTTP request verbatim, including headers and paths that a browser would reject or normalize. */
export const httpRequest = (origin: string, path: string, { body, headers, method = "GET" }: TestRequestOptions = {}) =>
  Effect.promise(() =>
    new Promise<TestResponse>((resolve, reject) => {
      const { hostname, port } = new URL(origin)
      const request = http.request({ hostname, port, path, method, headers }, (response) => {
        const chunks: Array<Buffer> = []
        response.on("data", (chunk) => chunks.push(chunk))
        response.on("end", () => {
          const text = Buffer.concat(chunks).toString()
          let json: unknown
          try {
            json = JSON.parse(text)
          } catch {
            json = undefined
          }
          resolve({ status: response.statusCode!, headers: response.headers, text, json })
        })
      })
      request.on("error", reject)
      request.end(body === undefined ? undefined : typeof body === "string" ? body : JSON.stringify(body))
    })
  )

/** Exchanges a token for a session secret, as the dashboard's page does. */
export const exchangeToken = (origin: string, token: string) =>
  httpRequest(origin, "/api/session", {
    method: "POST",
    headers: { ...MUTATION_HEADERS, authorization: `Bearer ${token}` }
  })

export const extractToken = (url: string) => new URL(url).hash.replace("#token=", "")

/** Signs in to a dashboard with its token. Succeeds with the `Authorization` header of the session. */
export const signIn = (url: string) =>
  Effect.map(exchangeToken(url, extractToken(url)), ({ json }) => `Bearer ${json.session}`)

export const MUTATION_HEADERS = { "content-type": "application/json", "x-effect-dgen": "dashboard" }

/** Serves a dashboard and signs in. Succeeds with functions that send authenticated queries and mutations. */
export const serveAndSignIn = (options: ServeOptions = {}) =>
  Effect.gen(function*() {
    const { origin, url } = yield* serve(options)
    const authorization = yield* signIn(url)
    return {
      origin,
      url,
      authorization,
      query: (path: string, headers: Readonly<Record<string, string>> = {}) =>
        httpRequest(origin, `/api/${path}`, { headers: { authorization, ...headers } }),
      mutate: (body: unknown, headers: Readonly<Record<string, string>> = {}) =>
        httpRequest(origin, "/api/mutate", {
          method: "POST",
          body,
          headers: { authorization, ...MUTATION_HEADERS, ...headers }
        })
    }
  })

/** Mounts `Dashboard.layer` in a router. Succeeds with a function that sends it a request. */
export const mountDashboard = <E, R>(options: Dashboard.Options<E, R>) =>
  Effect.gen(function*() {
    const app = yield* Effect.withSpan(HttpRouter.toHttpEffect(Dashboard.layer(options)), "building")
    const context = yield* Effect.context<Scope.Scope>()
    const handle = HttpEffect.toWebHandlerWith<Scope.Scope, Scope.Scope | HttpServerRequest.HttpServerRequest>(context)(
      app as any
    )
    return (path: string, { body, headers = {}, method = "GET" }: TestRequestOptions = {}) =>
      Effect.promise(() =>
        handle(
          new Request(`http://shop.example${path}`, {
            method,
            redirect: "manual",
            headers: { host: "shop.example", ...headers },
            body: typeof body === "string" || body instanceof ReadableStream ? body : JSON.stringify(body),
            duplex: "half"
          } as RequestInit)
        )
      )
  })

/** Encodes a tuid as a query parameter. */
export const tuidParam = (...tuid: ReadonlyArray<unknown>) => encodeURIComponent(JSON.stringify(tuid))

/** Starts the cart host and sends messages that leave cart 1 with a dead letter and cart 2 locked. */
export const seedStuckCarts = (note = "first") =>
  Effect.gen(function*() {
    paymentGateway.isUp = false
    yield* Layer.build(cartHostLayer)
    yield* cast("Pay", note, ["cart", 1])
    yield* cast("Add", note, ["cart", 2])
    yield* cast("Check", note, ["cart", 2])
    yield* cast("Add", note, ["cart", 2])
  })

/** Creates a dead, a finished and a pending job. */
export const seedJobs = (note = "first") =>
  Effect.gen(function*() {
    yield* Tenant.transact(Effect.gen(function*() {
      yield* Letters.add("dies", { text: note })
      yield* Letters.add("ends", { text: note })
      yield* Letters.add("waits", { text: note }, { scheduledAt: DateTime.makeUnsafe("2100-01-01T00:00:00Z") })
    }))
    for (let claimed = 0; claimed < 2; claimed++) {
      const job = yield* Effect.flatMap(Letters.accept(), Effect.fromOption)
      yield* Tenant.transact(
        job.id === "dies" ? Effect.asVoid(Letters.fail(job, new Error(note))) : Letters.finish(job)
      )
    }
  })
