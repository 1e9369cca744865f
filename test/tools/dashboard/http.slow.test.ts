/** Tests the dashboard's access control and responses over HTTP, without a browser. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Exit, Fiber, Layer, Scope } from "effect"
import { Admin, Backend, BackendError, type Dashboard, MemoryBackend, Tenant } from "effect-dgen"
import { HttpServerRequest } from "effect/http"
import { TestClock } from "effect/testing"
import { setImmediate } from "node:timers/promises"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { captureLogs } from "../../server/support.ts"
import {
  cast,
  exchangeToken,
  extractToken,
  httpRequest,
  mountDashboard,
  MUTATION_HEADERS,
  seedJobs,
  seedStuckCarts,
  serve,
  serveAndSignIn,
  signIn,
  test,
  tuidParam,
  until
} from "./support.ts"

const QUERY_PATHS = [
  "about",
  "overview",
  "pause",
  "servers",
  `server?definition=Cart&tuid=${tuidParam("cart", 1)}`,
  "jobs.types",
  "jobs.keys?type=letters",
  "schedules.list",
  "problems",
  `state?definition=Cart&tuid=${tuidParam("cart", 1)}`,
  "jobs.get?type=%22letters%22&id=%22dies%22",
  "projections.list",
  "indexes.list",
  "processes.list",
  "tenants.search?text=cart"
]
const ASSET_PATHS = ["", "index.html", "app.js", "style.css", "icon.svg"]

/** Request bodies for the dashboard's mutations. */
const MUTATIONS = [
  { operation: "deadLetters.requeue", definition: "Cart", tuid: "[\"cart\",1]", id: "00" },
  { operation: "deadLetters.requeueAll", definition: "Cart", tuid: "[\"cart\",1]" },
  { operation: "deadLetters.remove", definition: "Cart", tuid: "[\"cart\",1]", id: "00" },
  { operation: "deadLetters.removeAll", definition: "Cart", tuid: "[\"cart\",1]" },
  { operation: "messages.retry", definition: "Cart", tuid: "[\"cart\",1]", id: "00" },
  { operation: "messages.deadLetter", definition: "Cart", tuid: "[\"cart\",1]", id: "00" },
  { operation: "messages.remove", definition: "Cart", tuid: "[\"cart\",1]", id: "00" },
  { operation: "projections.reset", definition: "Cart", name: "search" },
  { operation: "projections.retry", definition: "Cart", name: "search" },
  { operation: "projections.skip", definition: "Cart", name: "search", cursor: "00" },
  { operation: "projections.remove", definition: "Cart", name: "search" },
  { operation: "indexes.drop", definition: "Cart", index: "notes", version: 1 },
  { operation: "servers.unlock", definition: "Cart", tuid: "[\"cart\",2]" },
  { operation: "servers.kill", definition: "Cart", tuid: "[\"cart\",2]" },
  { operation: "servers.cast", definition: "Cart", tuid: "[\"cart\",2]", tag: "Add", payload: { note: "cast" } },
  { operation: "jobs.requeue", type: "\"letters\"", id: "\"dies\"" },
  { operation: "jobs.requeueAll", type: "\"letters\"", state: "dead" },
  { operation: "jobs.remove", type: "\"letters\"", id: "\"dies\"" },
  { operation: "jobs.removeAll", type: "\"letters\"", state: "dead" },
  { operation: "jobs.pause", type: "\"letters\"" },
  { operation: "jobs.resume", type: "\"letters\"" },
  { operation: "tenants.pause" },
  { operation: "tenants.resume" },
  { operation: "jobs.setLimits", type: "\"letters\"", maxRunning: 1 },
  { operation: "schedules.pause", type: "\"letters\"", name: "daily" },
  { operation: "schedules.resume", type: "\"letters\"", name: "daily" },
  { operation: "schedules.reset", type: "\"letters\"", name: "daily" },
  { operation: "schedules.run", type: "\"letters\"", name: "daily" }
]

/** Reads the tenant's rows with non-empty values, as hex. A rejected request must not change them. */
const tenantSnapshot = Effect.gen(function*() {
  const tenant = yield* CurrentTenant
  const backend = yield* Backend.Backend
  const rows = yield* Effect.acquireUseRelease(
    backend.begin,
    (driver) =>
      driver.getRange(tenant.prefix, new Uint8Array([...tenant.prefix, 255]), { limit: 10_000, reverse: false }),
    (driver) => Effect.sync(() => driver.close())
  )
  return rows.filter(({ value }) => value.length > 0).map(({ key, value }) =>
    `${Buffer.from(key).toString("hex")} ${Buffer.from(value).toString("hex")}`
  )
})

/** Creates carts and jobs without a host or worker, so that only requests can change the store. */
const seedStaticData = Effect.andThen(
  Effect.forEach([1, 2], (n) => cast("Add", "queued", ["cart", n]), { discard: true }),
  seedJobs()
)

describe("the dashboard's HTTP server", () => {
  test(
    "the CLI dashboard returns no data and changes nothing without the session header",
    Effect.gen(function*() {
      yield* seedStaticData
      const { origin, url } = yield* serve()
      const before = yield* tenantSnapshot
      const session = (yield* signIn(url)).replace("Bearer ", "")
      const invalidCredentials = [
        {},
        { authorization: "Bearer " },
        { authorization: `Bearer ${extractToken(url)}` },
        { cookie: `effect-dgen-${new URL(origin).port}=${session}; authorization=Bearer ${session}` }
      ]
      for (const path of ASSET_PATHS) assert.notInclude((yield* httpRequest(origin, `/${path}`)).text, "shop")
      for (const headers of invalidCredentials) {
        for (const path of QUERY_PATHS.map((route) => `api/${route}`)) {
          const { status, text } = yield* httpRequest(origin, `/${path}`, { headers })
          assert.strictEqual(status, 401, path)
          assert.notInclude(text, "cart")
          assert.notInclude(text, "shop")
        }
        for (const body of MUTATIONS) {
          const { status } = yield* httpRequest(origin, "/api/mutate", {
            method: "POST",
            body,
            headers: { ...headers, ...MUTATION_HEADERS }
          })
          assert.strictEqual(status, 401, body.operation)
        }
      }
      assert.deepStrictEqual(yield* tenantSnapshot, before)
    })
  )

  test(
    "the token is exchanged once for a session secret, and no cookie is set",
    Effect.gen(function*() {
      const { origin, url } = yield* serve()
      for (const token of ["", "wrong", `${extractToken(url)}x`, "%00", "a".repeat(5_000)]) {
        assert.strictEqual((yield* exchangeToken(origin, token)).status, 401)
      }
      const { headers, json } = yield* exchangeToken(origin, extractToken(url))
      assert.isUndefined(headers["set-cookie"])
      assert.notStrictEqual(json.session, extractToken(url))
      const authorization = `Bearer ${json.session}`
      assert.strictEqual((yield* httpRequest(origin, "/api/about", { headers: { authorization } })).status, 200)
      assert.strictEqual((yield* exchangeToken(origin, extractToken(url))).status, 401)
    })
  )

  test(
    "the CLI dashboard never responds to a malformed unauthenticated request with a 5xx status",
    Effect.gen(function*() {
      const { origin } = yield* serve()
      const paths = [
        "/%",
        "/%zz/x",
        "//",
        "/\\",
        "/api/%c0%af",
        "/api/server?tuid=%",
        "/api/mutate",
        "/api/session",
        "/?%"
      ]
      const headers = [
        MUTATION_HEADERS,
        { ...MUTATION_HEADERS, cookie: "=;%;\u00ff", authorization: "\u00ff" },
        { origin: "http://[" }
      ]
      for (const method of ["GET", "HEAD", "POST", "DELETE", "OPTIONS", "TRACE"]) {
        for (const path of paths) {
          for (const requestHeaders of headers) {
            const body = method === "POST" ? "[".repeat(70_000) : undefined
            const { status } = yield* httpRequest(origin, path, { method, headers: requestHeaders, body })
            assert.isBelow(status, 500, `${method} ${path}`)
          }
        }
      }
    })
  )

  test(
    "the dashboard rejects a Host header that differs from its bound address",
    Effect.gen(function*() {
      const { authorization, origin } = yield* serveAndSignIn()
      const { port } = new URL(origin)
      const others = [
        "evil.example",
        `evil.example:${port}`,
        `localhost:${port}`,
        "127.0.0.1",
        `127.0.0.1.evil:${port}`
      ]
      for (const host of others) {
        for (const path of ["/", "/app.js", ...QUERY_PATHS.map((route) => `/api/${route}`)]) {
          assert.strictEqual(
            (yield* httpRequest(origin, path, { headers: { authorization, host } })).status,
            403,
            `${host} ${path}`
          )
        }
        const body = { operation: "servers.kill", definition: "Cart", tuid: "[\"cart\",1]" }
        const headers = { authorization, host, ...MUTATION_HEADERS }
        assert.strictEqual((yield* httpRequest(origin, "/api/mutate", { method: "POST", body, headers })).status, 403)
      }
      // An absolute URL as the request target, as sent to a proxy.
      assert.strictEqual(
        (yield* httpRequest(origin, `${origin}/api/about`, { headers: { authorization } })).status,
        400
      )
      assert.strictEqual((yield* httpRequest(origin, "/api/about", { headers: { authorization } })).status, 200)
    })
  )

  test(
    "the dashboard rejects cross-origin requests even with a valid session header",
    Effect.gen(function*() {
      yield* seedStaticData
      const { query, mutate, origin } = yield* serveAndSignIn()
      const before = yield* tenantSnapshot
      const crossOriginHeaders: ReadonlyArray<Record<string, string>> = [
        { origin: "https://evil.example" },
        { origin: "null" },
        { origin: origin.replace(/\d+$/, "1") },
        { "sec-fetch-site": "cross-site" },
        // Another port on this machine.
        { "sec-fetch-site": "same-site" },
        { "sec-fetch-site": "cross-site", "sec-fetch-mode": "navigate" }
      ]
      for (const headers of crossOriginHeaders) {
        assert.strictEqual((yield* query("servers", headers)).status, 403)
        for (const body of MUTATIONS) assert.strictEqual((yield* mutate(body, headers)).status, 403)
      }
      assert.deepStrictEqual(yield* tenantSnapshot, before)
      assert.strictEqual((yield* query("servers", { origin, "sec-fetch-site": "same-origin" })).status, 200)
    })
  )

  test(
    "the dashboard rejects a mutation without the custom header and the JSON content type",
    Effect.gen(function*() {
      yield* seedStaticData
      const { authorization, mutate, origin } = yield* serveAndSignIn()
      const before = yield* tenantSnapshot
      for (const body of MUTATIONS) {
        assert.strictEqual((yield* mutate(body, { "x-effect-dgen": "" })).status, 403)
        assert.strictEqual((yield* mutate(body, { "content-type": "text/plain" })).status, 415)
        assert.strictEqual(
          (yield* httpRequest(origin, "/api/mutate", { method: "POST", body, headers: { authorization } })).status,
          403
        )
      }
      assert.notStrictEqual(
        (yield* httpRequest(origin, "/api/mutate", { headers: { authorization, ...MUTATION_HEADERS } })).status,
        200
      )
      assert.deepStrictEqual(yield* tenantSnapshot, before)
    })
  )

  test(
    "with readOnly, the dashboard rejects every mutation and serves every query",
    Effect.gen(function*() {
      yield* seedStaticData
      const { query, mutate } = yield* serveAndSignIn({ readOnly: true })
      const before = yield* tenantSnapshot
      for (const body of MUTATIONS) {
        const { json, status } = yield* mutate(body)
        assert.strictEqual(status, 403, body.operation)
        assert.match(json.message, /read-only/)
      }
      assert.deepStrictEqual(yield* tenantSnapshot, before)
      for (const path of QUERY_PATHS) assert.strictEqual((yield* query(path)).status, 200, path)
      assert.isTrue((yield* query("about")).json.readOnly)
    })
  )

  test(
    "the dashboard's response headers forbid framing, caching and inline scripts",
    Effect.gen(function*() {
      const { authorization, origin } = yield* serveAndSignIn()
      for (
        const path of [
          "/",
          "/app.js",
          "/style.css",
          "/api/about",
          "/api/server?definition=Cart&tuid=x",
          "/api/servers?cursor=zz"
        ]
      ) {
        for (const headers of [{ authorization }, {}]) {
          const response = yield* httpRequest(origin, path, { headers })
          const policy = String(response.headers["content-security-policy"])
          assert.match(policy, /default-src 'none'.*frame-ancestors 'none'.*require-trusted-types-for 'script'/)
          assert.notMatch(policy, /unsafe|https?:|\*/)
          assert.strictEqual(response.headers["x-content-type-options"], "nosniff")
          assert.strictEqual(response.headers["cache-control"], "no-store")
          assert.strictEqual(response.headers["referrer-policy"], "no-referrer")
          assert.isUndefined(response.headers["access-control-allow-origin"])
        }
      }
    })
  )

  test(
    "the dashboard rejects invalid, oversized and unknown requests with 400, 413 and 404",
    Effect.gen(function*() {
      const { authorization, query, mutate, origin } = yield* serveAndSignIn()
      for (
        const path of [
          "server",
          `server?tuid=${tuidParam("cart", 1)}`,
          "server?definition=Cart&tuid=",
          "server?definition=Cart&tuid=cart",
          "server?definition=Cart&tuid=%5B%5D",
          "servers?cursor=zz",
          "jobs.list?type=letters&state=%5B"
        ]
      ) {
        const { json, status } = yield* query(path)
        assert.strictEqual(status, 400, path)
        assert.isString(json.message)
      }
      assert.strictEqual((yield* query(`server?definition=Cart&tuid=${tuidParam("missing")}`)).status, 404)
      assert.strictEqual(
        (yield* mutate({ operation: "servers.kill", definition: "Cart", tuid: "[\"missing\"]" })).status,
        404
      )
      const bodies = [
        "{",
        "null",
        "[]",
        { operation: "drop" },
        { operation: "servers.kill" },
        { operation: "servers.kill", definition: "Cart", tuid: 7 }
      ]
      for (const body of bodies) assert.strictEqual((yield* mutate(body)).status, 400, JSON.stringify(body))
      const long = { operation: "servers.cast", definition: "Cart", tuid: "[1]", tag: "x".repeat(8_500_000) }
      assert.strictEqual((yield* mutate(long)).status, 413)
      const longest = yield* mutate("x".repeat(9_600_000)).pipe(Effect.map(({ status }) => status))
      assert.strictEqual(longest, 413)
      assert.strictEqual((yield* httpRequest(origin, "/nothing", { headers: { authorization } })).status, 404)
    })
  )

  test(
    "the dashboard does not reveal redacted values",
    Effect.gen(function*() {
      yield* seedStuckCarts()
      const { query } = yield* serveAndSignIn({ values: true })
      const seen = yield* until(
        query(`server?definition=Cart&tuid=${tuidParam("cart", 1)}`),
        ({ json }) => json?.dead?.items.length === 1
      )
      assert.include(seen.text, "first")
      const locked = yield* until(
        query(`server?definition=Cart&tuid=${tuidParam("cart", 2)}`),
        ({ json }) => json?.server?.lock !== undefined
      )
      assert.include(JSON.stringify(locked.json.server.state), "<redacted>")
      assert.notInclude(locked.text, "secret")
    })
  )

  test(
    "the dashboard reports a store failure as 503 without the store's error message",
    Effect.gen(function*() {
      const message = "postgres://app:hunter2@db.internal/shop is damaged"
      const failure = new BackendError.BackendError({ reason: new BackendError.Corrupt({ message }) })
      const { authorization, origin } = yield* serveAndSignIn({ begin: Effect.fail(failure) })
      for (const path of QUERY_PATHS.filter((route) => route !== "about" && !route.startsWith("server?"))) {
        const { json, status, text } = yield* httpRequest(origin, `/api/${path}`, { headers: { authorization } })
        assert.strictEqual(status, 503, path)
        assert.include(json.message, "Corrupt")
        assert.notInclude(text, "hunter2")
        assert.notInclude(text, "internal/shop")
      }
    })
  )

  it.effect("the dashboard responds with 504 when the store stays unavailable, and only logs its last error", () =>
    Effect.gen(function*() {
      const unavailable = new BackendError.BackendError({
        reason: new BackendError.Unavailable({ message: "connection refused" })
      })
      const logs = captureLogs()
      const served = serveAndSignIn({ begin: Effect.fail(unavailable) })
      const { authorization, origin } = yield* Effect.provide(served, logs.layer)
      for (const path of QUERY_PATHS.filter((route) => route !== "about")) {
        const response = yield* Effect.forkChild(httpRequest(origin, `/api/${path}`, { headers: { authorization } }))
        yield* Effect.repeat(Effect.andThen(TestClock.adjust("1 second"), Effect.promise(() => setImmediate())), {
          until: () => response.pollUnsafe() !== undefined
        })
        const { status, text } = yield* Fiber.join(response)
        assert.strictEqual(status, 504, path)
        assert.include(text, "log for the store's last error")
        assert.notInclude(text, "connection refused")
      }
      assert.match(logs.lines.join("\n"), /dashboard timed out\. The store's last error was .*connection refused/)
    }).pipe(Effect.scoped, Effect.provide(Tenant.layer(["shop"]).pipe(Layer.provide(MemoryBackend.layer)))))

  test(
    "the dashboard fails with ServeFailed if its port is in use, and frees the port when its scope closes",
    Effect.gen(function*() {
      const scope = yield* Scope.fork(yield* Effect.scope)
      const { origin } = yield* Effect.provideService(serve(), Scope.Scope, scope)
      const port = Number(new URL(origin).port)
      const failure = yield* Effect.flip(serve({ port }))
      assert.strictEqual(failure._tag, "ServeFailed")
      assert.include(failure.message, String(port))
      yield* Scope.close(scope, Exit.void)
      const served = yield* serve({ port })
      assert.strictEqual(served.origin, origin)
    })
  )
})

describe("Dashboard.layer", () => {
  test(
    "Dashboard.layer calls authorize for each request with the tenant, and with the operation of a write",
    Effect.gen(function*() {
      yield* seedStaticData
      const seen: Array<Dashboard.Access> = []
      const fetchApp = yield* mountDashboard({
        authorize: (access) =>
          Effect.sync(() => {
            seen.push(access)
            return access.operation !== "servers.kill" && access.request.headers["x-user"] === "me"
          })
      })
      const headers = { "x-user": "me" }
      const page = yield* fetchApp("/dgen/", { headers })
      assert.strictEqual(page.status, 200)
      assert.strictEqual((yield* fetchApp("/dgen/")).status, 401)
      assert.strictEqual((yield* fetchApp("/dgen", { headers })).status, 200)
      assert.strictEqual(
        (yield* fetchApp(`/dgen/api/servers.get?definition=Cart&tuid=${tuidParam("cart", 1)}`, { headers })).status,
        200
      )
      assert.strictEqual((yield* fetchApp(`/dgen/api/jobs.list?type=%22letters%22`, { headers })).status, 200)
      const before = yield* tenantSnapshot
      const kill = { operation: "servers.kill", definition: "Cart", tuid: "[\"cart\",1]" }
      const write = { method: "POST", headers: { ...headers, ...MUTATION_HEADERS } }
      assert.strictEqual((yield* fetchApp("/dgen/api/mutate", { ...write, body: kill })).status, 403)
      assert.deepStrictEqual(yield* tenantSnapshot, before)
      const remove = { operation: "jobs.remove", type: "\"letters\"", id: "\"dies\"" }
      assert.strictEqual((yield* fetchApp("/dgen/api/mutate", { ...write, body: remove })).status, 200)

      assert.isTrue(seen.every(({ tenant }) => tenant.join("/") === "shop/live"))
      assert.deepStrictEqual(
        seen.map(({ isWrite, operation }) => isWrite ? `write ${operation}` : operation),
        [undefined, undefined, undefined, undefined, undefined, "write servers.kill", undefined, "write jobs.remove"]
      )
    })
  )

  test(
    "Dashboard.layer denies a request when authorize fails, dies or returns anything but true",
    Effect.gen(function*() {
      const authorizers: ReadonlyArray<() => Effect.Effect<any, unknown>> = [
        () => Effect.fail("no"),
        () => Effect.die(new Error("no")),
        () => {
          throw new Error("no")
        },
        () => Effect.succeed("yes"),
        () => Effect.void,
        () => true as any
      ]
      for (const [index, authorize] of authorizers.entries()) {
        const fetchApp = yield* mountDashboard({ authorize })
        assert.strictEqual((yield* fetchApp("/dgen/api/about")).status, 401, String(index))
        assert.strictEqual((yield* fetchApp("/dgen/")).status, 401, String(index))
      }
    })
  )

  test(
    "Dashboard.layer provides the HTTP request to authorize as a service",
    Effect.gen(function*() {
      const fetchApp = yield* mountDashboard({
        path: "/admin/dgen/",
        authorize: () =>
          Effect.map(HttpServerRequest.HttpServerRequest, ({ cookies }) => cookies["session"] === "valid")
      })
      assert.strictEqual((yield* fetchApp("/admin/dgen/", { headers: { cookie: "session=valid" } })).status, 200)
      assert.strictEqual((yield* fetchApp("/admin/dgen/api/about", { headers: { cookie: "session=old" } })).status, 401)
    })
  )

  test(
    "authorize runs in the request's span, not in the span that built the layer",
    Effect.gen(function*() {
      const spans: Array<string> = []
      const authorize = () => Effect.map(Effect.currentSpan, ({ name }) => spans.push(name) > 0)
      const fetchApp = yield* Effect.withSpan(mountDashboard({ authorize }), "request")
      yield* fetchApp("/dgen/api/about")
      assert.deepStrictEqual(spans, ["request"])
    })
  )

  test(
    "Dashboard.layer enforces readOnly and the origin and host checks even when authorize allows a request",
    Effect.gen(function*() {
      yield* seedStaticData
      const fetchApp = yield* mountDashboard({
        authorize: () => Effect.succeed(true),
        readOnly: true,
        hosts: ["Shop.example"]
      })
      const body = { operation: "servers.kill", definition: "Cart", tuid: "[\"cart\",1]" }
      const write = (headers: Record<string, string>) =>
        fetchApp("/dgen/api/mutate", { method: "POST", body, headers: { ...MUTATION_HEADERS, ...headers } })
      const before = yield* tenantSnapshot
      assert.strictEqual((yield* write({})).status, 403)
      assert.strictEqual((yield* write({ origin: "https://evil.example" })).status, 403)
      assert.deepStrictEqual(yield* tenantSnapshot, before)
      const listServers = (headers: Record<string, string>) => fetchApp("/dgen/api/servers", { headers })
      assert.strictEqual((yield* listServers({})).status, 200)
      assert.strictEqual((yield* listServers({ host: "rebound.example" })).status, 403)
      assert.strictEqual((yield* listServers({ origin: "http://shop.example" })).status, 200)
      // A cross-site link can open the page, but not the API.
      const link = { "sec-fetch-site": "cross-site", "sec-fetch-mode": "navigate" }
      assert.strictEqual((yield* fetchApp("/dgen/", { headers: link })).status, 200)
      assert.strictEqual((yield* listServers(link)).status, 403)
      assert.strictEqual((yield* Tenant.transact(Admin.servers.list())).items.length, 2)
    })
  )
})
