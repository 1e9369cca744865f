/** Tests each safeguard of the dashboard once. `http.slow.test.ts` repeats them for all routes. */
import { assert, describe } from "@effect/vitest"
import { Effect } from "effect"
import { BackendError } from "effect-dgen"
import {
  exchangeToken,
  extractToken,
  httpRequest,
  mountDashboard,
  MUTATION_HEADERS,
  serve,
  serveAndSignIn,
  test,
  type TestRequestOptions
} from "./support.ts"

const pause = { operation: "tenants.pause" }
const post = (headers: Record<string, string>) => ({ method: "POST", headers, body: pause })
const LINK = { "sec-fetch-site": "cross-site", "sec-fetch-mode": "navigate" }
const EVIL = { origin: "https://evil.example" }

const REQUESTS: Record<string, readonly [path: string, TestRequestOptions, status: number]> = {
  "a link to the page from another site": ["", { headers: LINK }, 200],
  "a link to a query from another site": ["api/about", { headers: LINK }, 403],
  "a form of another site": ["", { headers: { ...LINK, ...EVIL } }, 403],
  "a script tag of another site": ["app.js", { headers: { ...LINK, "sec-fetch-mode": "no-cors" } }, 403],
  "a query from another origin": ["api/about", { headers: EVIL }, 403],
  "a query from the address bar": ["api/about", { headers: { "sec-fetch-site": "none" } }, 200],
  "a query for another host": ["api/about", { headers: { host: "evil.example" } }, 403],
  "a mutation of its own page": ["api/mutate", post(MUTATION_HEADERS), 200],
  "a mutation from another origin": ["api/mutate", post({ ...MUTATION_HEADERS, ...EVIL }), 403],
  "a mutation without the dashboard's header": ["api/mutate", post({ "content-type": "application/json" }), 403],
  "a mutation that is not JSON": ["api/mutate", post({ ...MUTATION_HEADERS, "content-type": "text/plain" }), 415]
}

describe("access to the dashboard", () => {
  for (const [kind, [path, request, status]] of Object.entries(REQUESTS)) {
    test(
      `the dashboard answers ${kind} with ${status}, and forbids caching and framing`,
      Effect.gen(function*() {
        const fetchApp = yield* mountDashboard({ authorize: () => Effect.succeed(true), hosts: ["shop.example"] })
        const response = yield* fetchApp(`/dgen/${path}`, request)
        assert.strictEqual(response.status, status)
        assert.include(Object.fromEntries(response.headers), { "cache-control": "no-store", "x-frame-options": "DENY" })
      })
    )
  }

  test(
    "only the printed token opens a session, only once, and only the session gives access",
    Effect.gen(function*() {
      const { origin, url } = yield* serve()
      const token = extractToken(url)
      const exchanges = yield* Effect.forEach(["wrong", token, token], (text) => exchangeToken(origin, text))
      assert.deepStrictEqual(exchanges.map(({ status }) => status), [401, 200, 401])
      const reads = yield* Effect.forEach(
        ["", token, exchanges[1]!.json.session],
        (secret) => httpRequest(origin, "/api/about", { headers: { authorization: `Bearer ${secret}` } })
      )
      assert.deepStrictEqual(reads.map(({ status }) => status), [401, 401, 200])
    })
  )

  test(
    "the CLI's dashboard does not record a stranger's mutation under the operator's name",
    Effect.gen(function*() {
      const { mutate, query } = yield* serveAndSignIn()
      assert.strictEqual((yield* mutate(pause, { authorization: "" })).status, 401)
      assert.isEmpty((yield* query("audit.list")).json.items)
    })
  )

  test(
    "the CLI's dashboard refuses another host, and a mutation if it is read-only",
    Effect.gen(function*() {
      const { mutate, query } = yield* serveAndSignIn({ readOnly: true })
      const responses = [yield* query("about"), yield* query("about", { host: "evil.example" }), yield* mutate(pause)]
      assert.deepStrictEqual(responses.map(({ status }) => status), [200, 403, 403])
    })
  )

  test(
    "no user of the dashboard can purge servers or remove traces from the audit trail",
    Effect.gen(function*() {
      const { mutate } = yield* serveAndSignIn()
      const responses = [
        yield* mutate({ operation: "servers.purge", definition: "Cart", prefix: "cart" }),
        yield* mutate({ operation: "audit.erase", id: "ada" }),
        yield* mutate({ operation: "audit.setRetention", retention: "1 day" })
      ]
      for (const { text } of responses) assert.include(text, "not a valid operation")
    })
  )

  test(
    "a response does not quote the store's error",
    Effect.gen(function*() {
      const reason = new BackendError.Corrupt({ message: "db.internal is damaged" })
      const { query } = yield* serveAndSignIn({ begin: Effect.fail(new BackendError.BackendError({ reason })) })
      const { status, text } = yield* query("jobs.types")
      assert.strictEqual(status, 503)
      assert.notInclude(text, "db.internal")
    })
  )
})
