/** Tests which pages can use a visitor's cookie, in a real browser and on every route of the proxies. */
import { NodeHttpServer, NodeSocketServer } from "@effect/platform-node"
import { assert, it } from "@effect/vitest"
import { Context, Effect, Layer, Schema } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer } from "effect-dgen"
import { HttpRouter, HttpServer, HttpServerResponse } from "effect/http"
import { HttpApi, HttpApiBuilder, HttpApiMiddleware } from "effect/http-api"
import { RpcMiddleware, RpcSerialization, RpcServer } from "effect/rpc"
import { createServer } from "node:http"
import * as Vite from "vite"
import { freePort } from "../../support/freePort.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { browse, browserTest, newPage, useBrowser } from "../../tools/dashboard/browser.ts"
import { isNginxInstalled, startNginx } from "./nginx.ts"

useBrowser()

class Tally extends DgenServer.Service<Tally>()("Tally", {
  hosted: true,
  state: Schema.Int,
  messages: { Call: DgenServer.call(), Cast: DgenServer.cast() },
  events: Schema.Int
}) {}

const TallyHost = Tally.layerHost(Tally.behaviour({
  init: Effect.succeed(0),
  handlers: { Call: (_, n) => DgenServer.reply(undefined, n + 1), Cast: (_, n) => DgenServer.noReply(n + 1) }
}))

class HttpLogin extends HttpApiMiddleware.Service<HttpLogin>()("HttpLogin") {}
class RpcLogin extends RpcMiddleware.Service<RpcLogin>()("RpcLogin") {}

/** Serves `routes` and an empty page, and returns the origin. */
const listen = Effect.fnUntraced(function*<E, R>(routes: Layer.Layer<never, E, R>) {
  const page = HttpRouter.add("GET", "/", HttpServerResponse.html("<p>"))
  const context = yield* HttpRouter.serve(Layer.merge(routes, page), { disableLogger: true }).pipe(
    DgenProxyServer.endSubscriptionsFirst,
    Layer.provideMerge(NodeHttpServer.layer(createServer, { host: "127.0.0.1", port: 0, gracefulShutdownTimeout: 0 })),
    Layer.fresh,
    Layer.build
  )
  return HttpServer.formatAddress(Context.get(context, HttpServer.HttpServer).address)
})

/** Gives an origin a host name. Over plain HTTP, a browser then sends no `Sec-Fetch-Site`. */
const named = (origin: string) => origin.replace("127.0.0.1", "rebound.test")

/** Starts the application, and two other pages on its host. It lists the origin of `friend`. */
const start = Effect.gen(function*() {
  const [friend, stranger] = [yield* listen(Layer.empty), yield* listen(Layer.empty)]
  const options = {
    messages: ["Call", "Cast"],
    views: { count: Schema.Int },
    events: Schema.Int,
    tuid: { schema: Schema.String, toTuid: (name: string) => [name] },
    allowedOrigins: [friend]
  } as const
  const functions = { views: { count: (n: number) => n }, events: (n: number) => n }
  const api = HttpApi.make("api").add(DgenProxy.toHttpApiGroup("all", Tally, { ...options, authorization: HttpLogin }))
  const group = DgenProxy.toRpcGroup(Tally, { ...options, authorization: RpcLogin })
  const logins = { count: 0 }
  const login = <A, E, R>(handler: Effect.Effect<A, E, R>) => Effect.andThen(Effect.sync(() => logins.count++), handler)
  const socketPort = yield* Effect.promise(freePort)
  const routes = Layer.mergeAll(
    Layer.provide(HttpApiBuilder.layer(api), DgenProxyServer.layerHttpApi(api, "all", Tally, functions)),
    RpcServer.layerHttp({ group, path: "/rpc", protocol: "http" }),
    RpcServer.layerHttp({ group, path: "/ws", protocol: "websocket" }),
    RpcServer.layer(group).pipe(
      Layer.provide(RpcServer.layerProtocolSocketServer),
      Layer.provide(NodeSocketServer.layerWebSocket({ host: "127.0.0.1", port: socketPort }))
    ),
    // The worst case: the browser itself holds back no request and no response.
    HttpRouter.cors({ allowedOrigins: [friend, stranger, named(stranger)], credentials: true })
  ).pipe(
    Layer.provide([DgenProxyServer.layerRpcHandlers(Tally, functions), RpcSerialization.layerNdjson]),
    Layer.provide([Layer.succeed(HttpLogin, login), Layer.succeed(RpcLogin, login)]),
    Layer.provide(TallyHost)
  )
  return { friend, logins, socketUrl: `ws://127.0.0.1:${socketPort}`, stranger, url: yield* listen(routes) }
})

/** Uses every route, with headers that claim the application's origin. Returns the distinct outcomes of each transport. */
const USE_ROUTES = `async (url, socketUrl) => {
  const headers = [["origin", url], ["sec-fetch-site", "same-origin"], ["host", location.host], ["cookie", ""]]
  const init = { credentials: "include", headers: { "x-forwarded-host": location.host } }
  const seen = { http: new Set(), rpc: new Set(), ws: new Set() }
  const outcome = (text) => /CrossOriginRequest/.test(text) ? "refused" : /"(Success|Chunk)"/.test(text) ? "served" : text
  const firstChunk = async ({ body }) => {
    for await (const text of body.pipeThrough(new TextDecoderStream())) return text
  }
  for (const route of ["POST /call/a", "POST /cast/a", "GET /count/a", "GET /count/a/changes", "GET /events/a"]) {
    const [method, path] = route.split(" ")
    const response = await fetch(url + path, { ...init, method })
    const text = response.body && await firstChunk(response)
    seen.http.add(response.ok ? "served" : response.status === 403 ? outcome(text) : response.status)
  }
  for (const tag of ["Call", "Cast", "count", "countChanges", "events"]) {
    const payload = { tuid: "a", cursors: true }
    const body = JSON.stringify({ _tag: "Request", id: "1", tag: "Tally." + tag, payload, headers }) + "\\n"
    seen.rpc.add(outcome(await firstChunk(await fetch(url + "/rpc", { ...init, method: "POST", body }))))
    const socket = new WebSocket(socketUrl)
    socket.onopen = () => socket.send(body)
    const { data } = await new Promise((resolve) => socket.onmessage = socket.onerror = resolve)
    seen.ws.add(outcome(data))
    socket.close()
  }
  return { http: [...seen.http], rpc: [...seen.rpc], ws: [...seen.ws] }
}`

const SERVED = { http: ["served"], rpc: ["served"], ws: ["served"] }
const REFUSED = { http: ["refused"], rpc: ["refused"], ws: ["refused"] }

/** Opens a page of the origin `from`, which uses the application at `url`. */
const visit = Effect.fnUntraced(
  function*(from: string, url: string, { hasCookie = true, socketUrl = `${url}/ws` } = {}) {
    const { page } = yield* newPage
    return yield* browse(async () => {
      await page.context().clearCookies()
      if (hasCookie) await page.context().addCookies([{ name: "session", value: "ada", url, sameSite: "Strict" }])
      await page.goto(from)
      return page.evaluate<typeof SERVED>(`(${USE_ROUTES})("${url}", "${socketUrl}")`)
    })
  },
  Effect.scoped
)

browserTest(
  "a page on another port cannot use a visitor's cookie, unless allowedOrigins lists it",
  Effect.gen(function*() {
    const { friend, logins, socketUrl, stranger, url } = yield* start
    assert.deepStrictEqual(yield* visit(stranger, url), REFUSED)
    assert.deepStrictEqual(yield* visit(stranger, url, { socketUrl }), REFUSED)
    assert.deepStrictEqual(yield* visit(named(stranger), named(url)), REFUSED)
    assert.strictEqual(logins.count, 0)
    assert.strictEqual((yield* browse(() => fetch(`${url}/count/a`))).status, 404)

    assert.deepStrictEqual(yield* visit(url, url), SERVED)
    assert.deepStrictEqual(yield* visit(named(url), named(url)), SERVED)
    assert.deepStrictEqual(yield* visit(friend, url), SERVED)
    assert.deepStrictEqual(yield* visit(stranger, url, { hasCookie: false }), SERVED)
  })
)

const UPGRADE =
  "proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection;"

const startVite = Effect.fnUntraced(function*(target: string) {
  const port = yield* Effect.promise(freePort)
  const server = { host: "127.0.0.1", port, cors: false, proxy: { "/ws": { target, ws: true }, "/": target } }
  const vite = yield* Effect.acquireRelease(
    browse(() => Vite.createServer({ root: temporaryFolder(), configFile: false, logLevel: "silent", server })),
    (vite) => browse(() => vite.close())
  )
  yield* browse(() => vite.listen())
  return `http://127.0.0.1:${port}`
})

browserTest.nightly(
  "behind the development server of Vite, only the application's own page can use a visitor's cookie",
  Effect.gen(function*() {
    const { stranger, url } = yield* start
    const front = yield* startVite(url)
    assert.deepStrictEqual(yield* visit(stranger, front), REFUSED)
    assert.deepStrictEqual(yield* visit(front, front), SERVED)
  })
)

const nginxTest = isNginxInstalled ? browserTest : (title: string) => it.skip(`${title} (nginx is not installed)`)

nginxTest(
  "behind nginx, only the application's own page can use a visitor's cookie, and its WebSocket needs the Host header",
  Effect.gen(function*() {
    const { stranger, url } = yield* start
    const withHost = yield* startNginx(temporaryFolder(), url, `${UPGRADE} proxy_set_header Host $http_host;`)
    assert.deepStrictEqual(yield* visit(stranger, withHost), REFUSED)
    assert.deepStrictEqual(yield* visit(withHost, withHost), SERVED)
    const withoutHost = yield* startNginx(temporaryFolder(), url, UPGRADE)
    assert.deepStrictEqual(yield* visit(stranger, withoutHost), REFUSED)
    assert.deepStrictEqual(yield* visit(withoutHost, withoutHost), { ...SERVED, ws: ["refused"] })
  })
)
