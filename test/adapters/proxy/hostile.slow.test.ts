/**
 * Tests malicious HTTP requests. Invalid requests are not handled, no call is left waiting, and the HTTP server stays
 * available.
 */
import { assert, describe, layer } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import { until } from "../../support/until.ts"
import { post, sendRaw, writeAndDisconnect } from "./requests.ts"
import { Account, countWaiting, HandlerCounts, layerTestServer, LogLines, untilWaiting } from "./support.ts"

const bearer = "Authorization: Bearer token-of-ada\r\n"

/** Returns the request line and headers of an authenticated POST request. */
const requestHead = (path: string, ...lines: ReadonlyArray<string>) =>
  `POST ${path} HTTP/1.1\r\nHost: localhost\r\n${bearer}${lines.map((line) => `${line}\r\n`).join("")}\r\n`

const JSON_TYPE = "Content-Type: application/json"

const parseStatus = (response: string) => Number(/^HTTP\/1\.1 (\d+)/.exec(response)?.[1])

const parseJsonBody = (response: string) =>
  JSON.parse(response.slice(response.indexOf("\r\n\r\n") + 4).replace(/^[0-9a-f]+\r\n|\r\n0\r\n\r\n$/g, ""))

layer(layerTestServer(), { excludeTestServices: true })("hostile HTTP clients", (it) => {
  const getState = (name: string) =>
    Effect.flatMap(Account.client({ tuid: ["account", name] }), (account) => account.state)

  it.effect("a cross-origin request gets 403 if it has credentials that a browser adds by itself", () =>
    Effect.gen(function*() {
      const statusWith = (headers: Record<string, string>) =>
        Effect.map(post("/small/echo/1", { json: "a", headers }), ({ status }) => status)
      for (const page of [{ origin: "https://evil.example" }, { origin: "null" }, { "sec-fetch-site": "same-site" }]) {
        assert.strictEqual(yield* statusWith({ ...page, cookie: "session=ada" }), 403)
        assert.strictEqual(yield* statusWith({ ...page, authorization: "Basic YTpi" }), 403)
        assert.strictEqual(yield* statusWith({ ...page, authorization: "Bearer token-of-ada" }), 200)
      }
      // This client is not a browser.
      assert.strictEqual(yield* statusWith({ cookie: "session=ada" }), 200)
    }))

  it.effect("a reverse proxy may add the default port of the page's scheme to the Host header", () =>
    Effect.gen(function*() {
      const statusOf = (origin: string, host: string) => {
        const headers = [JSON_TYPE, "Content-Length: 3", "Cookie: session=ada", `Origin: ${origin}`]
        const head = requestHead("/small/echo/1", ...headers).replace(/^Host: .*/m, `Host: ${host}`)
        return Effect.map(sendRaw(head, `"a"`), parseStatus)
      }
      assert.strictEqual(yield* statusOf("https://shop.example", "shop.example:443"), 200)
      assert.strictEqual(yield* statusOf("http://shop.example", "shop.example:80"), 200)
      assert.strictEqual(yield* statusOf("http://shop.example", "shop.example:443"), 403)
      assert.strictEqual(yield* statusOf("https://shop.example", "shop.example:8443"), 403)
      assert.strictEqual(yield* statusOf("https://shop.example:8443", "shop.example"), 403)
    }))

  describe("bodies", () => {
    it.effect("an oversized body gets 413, with or without Content-Length", () =>
      Effect.gen(function*() {
        const long = "a".repeat(200)
        const withLength = yield* post("/small/echo/1", { json: long })
        assert.deepStrictEqual(
          [withLength.status, withLength.body],
          [413, { _tag: "PayloadTooLarge", server: "Account", tuid: "1", tag: "Echo", limitBytes: 100 }]
        )
        const chunk = `c8\r\n${long}\r\n`
        const unknown = yield* sendRaw(
          requestHead("/small/echo/1", JSON_TYPE, "Transfer-Encoding: chunked"),
          chunk.repeat(50)
        )
        assert.strictEqual(parseStatus(unknown), 413)
        assert.strictEqual((yield* post("/small/echo/1", { json: "a".repeat(98) })).status, 200)
      }))
    it.effect("a body can have 1 MB by default, with or without Content-Length", () =>
      Effect.gen(function*() {
        const echo = (bytes: number) => post("/accounts/echo/large", { json: "a".repeat(bytes - 2) })
        assert.strictEqual((yield* echo(1_000_000)).status, 200)
        assert.deepInclude((yield* echo(1_000_001)).body, { _tag: "PayloadTooLarge", limitBytes: 1_000_000 })
        const head = requestHead("/accounts/echo/large", JSON_TYPE, "Transfer-Encoding: chunked")
        assert.strictEqual(parseStatus(yield* sendRaw(head, `3e8\r\n${" ".repeat(1_000)}\r\n`.repeat(1_001))), 413)
      }))
    it.effect("a body that arrives too slowly gets 408", () =>
      Effect.gen(function*() {
        const slow = yield* sendRaw(requestHead("/quick/echo/1", JSON_TYPE, "Content-Length: 10"), "\"abc")
        assert.strictEqual(parseStatus(slow), 408)
        assert.include(slow, "BodyTimeout")
        const endless = yield* sendRaw(
          requestHead("/quick/echo/1", JSON_TYPE, "Transfer-Encoding: chunked"),
          "1\r\n\"\r\n"
        )
        assert.strictEqual(parseStatus(endless), 408)
      }))
    it.effect("the body is not read for a message without a payload", () =>
      Effect.gen(function*() {
        // The request announces a 1 GB body and never sends it.
        const response = yield* sendRaw(
          requestHead("/accounts/notes/unread", JSON_TYPE, "Content-Length: 1000000000"),
          "["
        )
        assert.strictEqual(parseStatus(response), 200)
      }))
    it.effect("a body that is not JSON or does not match the schema gets 400", () =>
      Effect.gen(function*() {
        const bodies = [
          "",
          "{",
          "null",
          "[]",
          "1",
          "\"a\"",
          "{\"note\":1}",
          "{\"note\":null}",
          "{\"Note\":\"a\"}",
          "NaN",
          "\u0000",
          "{\"note\":\"a\"}}",
          "'a'"
        ]
        for (const body of bodies) {
          const response = yield* post("/accounts/put/bodies", {
            body,
            headers: { "content-type": "application/json" }
          })
          assert.deepStrictEqual([response.status, response.body?._tag], [400, "InvalidPayload"], body)
        }
        assert.isUndefined(yield* getState("bodies"))
      }))
    it.effect("unknown properties of a body, including __proto__, are ignored", () =>
      Effect.gen(function*() {
        const body =
          "{\"note\":\"a\",\"__proto__\":{\"note\":\"b\",\"admin\":true},\"constructor\":{\"prototype\":{}},\"more\":1}"
        const { status } = yield* post("/accounts/put/excess", {
          body,
          headers: { "content-type": "application/json" }
        })
        assert.strictEqual(status, 202)
        assert.deepStrictEqual((yield* post("/accounts/notes/excess")).body, ["a"])
        assert.isUndefined(({} as Record<string, unknown>)["admin"])
        const only = "{\"__proto__\":{\"note\":\"b\"}}"
        const inherited = yield* post("/accounts/put/excess", {
          body: only,
          headers: { "content-type": "application/json" }
        })
        assert.strictEqual(inherited.status, 400)
      }))
    it.effect("a number that is not a safe integer gets 400 in an integer field", () =>
      Effect.gen(function*() {
        for (const number of ["1e400", "-1e400", "1e308", "9007199254740993", "1.5", "-0.1", "\"1\"", "1e999999"]) {
          const response = yield* post("/accounts/withdraw/numbers", {
            body: `{"amount":${number}}`,
            headers: { "content-type": "application/json" }
          })
          assert.deepStrictEqual([response.status, response.body?._tag], [400, "InvalidPayload"], number)
        }
        assert.isUndefined(yield* getState("numbers"))
      }))
    it.effect("any string in a body is preserved", () =>
      Effect.gen(function*() {
        for (const text of ["\u0000", "é\u0301", "\u{1f600}", "\u202etxt", "</script>", "a".repeat(10_000), "\ufeff"]) {
          const response = yield* post("/accounts/echo/texts", { json: text })
          assert.deepStrictEqual([response.status, response.body], [200, text])
        }
        const half = yield* post("/accounts/echo/texts", {
          body: "\"\\ud800\"",
          headers: { "content-type": "application/json" }
        })
        assert.deepStrictEqual([half.status, half.body], [200, "\ud800"])
      }))
    it.effect("a deeply nested body gets 400, and later requests succeed", () =>
      Effect.gen(function*() {
        const depth = 200_000
        const body = "[".repeat(depth) + "]".repeat(depth)
        const response = yield* post("/accounts/put/deep", { body, headers: { "content-type": "application/json" } })
        assert.strictEqual(response.status, 400)
        assert.strictEqual((yield* post("/accounts/notes/deep")).status, 200)
      }))
  })

  describe("paths", () => {
    it.effect("a percent-encoded path segment addresses exactly the server that it encodes", () =>
      Effect.gen(function*() {
        for (
          const name of ["a/b", "..", "a b", "ü", "\u{1f600}", "%2F", "a?b=c#d", "a;b", "*", ":tuid", "a\u0000b", "-"]
        ) {
          const path = encodeURIComponent(name).replace(/^\.\.$/, "%2E%2E")
          const { status } = yield* post(`/accounts/put/${path}`, { json: { note: name } })
          // `fetch` removes `..` from a path, even when it is percent-encoded.
          if (name === "..") continue
          assert.strictEqual(status, 202, name)
          yield* until(getState(name), (state) => state !== undefined)
          assert.deepStrictEqual((yield* getState(name))!.notes, [name])
        }
      }))
    it.effect("a path with a malformed or missing address gets 400 or 404", () =>
      Effect.gen(function*() {
        for (const path of ["%", "%ZZ", "%C0%AF", "%ff", "%ED%A0%80"]) {
          const response = yield* sendRaw(requestHead(`/accounts/notes/${path}`, "Content-Length: 0"))
          assert.oneOf(parseStatus(response), [400, 404], path)
        }
        for (
          const path of ["/accounts/notes/", "/accounts/notes//", "//accounts//notes//", "/accounts/notes/../secret/a"]
        ) {
          const response = yield* sendRaw(requestHead(path, "Content-Length: 0"))
          assert.oneOf(parseStatus(response), [400, 404], path)
        }
      }))
    it.effect("endpoints accept only POST", () =>
      Effect.gen(function*() {
        for (const method of ["GET", "PUT", "DELETE", "PATCH", "HEAD", "OPTIONS", "TRACE"]) {
          const response = yield* sendRaw(
            requestHead("/accounts/notes/methods", "Content-Length: 0").replace("POST", method)
          )
          assert.oneOf(parseStatus(response), [404, 405], method)
        }
        assert.isUndefined(yield* getState("methods"))
      }))
  })

  describe("headers", () => {
    it.effect("a repeated or non-ASCII Idempotency-Key header does not collide with another key", () =>
      Effect.gen(function*() {
        const counts = yield* HandlerCounts
        const withdraw = (...lines: ReadonlyArray<string>) =>
          Effect.map(
            sendRaw(
              requestHead("/accounts/withdraw/headers", JSON_TYPE, "Content-Length: 12", "Connection: close", ...lines),
              "{\"amount\":1}"
            ),
            (response) => [parseStatus(response), parseJsonBody(response).balance]
          )
        const before = counts.withdrawals
        assert.deepStrictEqual(yield* withdraw("Idempotency-Key: a", "Idempotency-Key: b"), [200, 99])
        assert.deepStrictEqual(yield* withdraw("Idempotency-Key: a"), [200, 98])
        assert.deepStrictEqual(yield* withdraw("Idempotency-Key: a, b"), [200, 99])
        assert.deepStrictEqual(yield* withdraw("idempotency-KEY: a"), [200, 98])
        assert.deepStrictEqual(yield* withdraw("Idempotency-Key: \u00fc\u00df"), [200, 97])
        assert.strictEqual(counts.withdrawals, before + 3)
      }))
    it.effect("conflicting length or Authorization headers cannot smuggle a request or change the user", () =>
      Effect.gen(function*() {
        const inner = requestHead("/accounts/put/smuggled", JSON_TYPE, "Content-Length: 12") + "{\"note\":\"a\"}"
        const bodies = [
          ["Content-Length: 3", `Content-Length: ${inner.length}`],
          ["Content-Length: 0", "Transfer-Encoding: chunked"],
          ["Transfer-Encoding: chunked", "Transfer-Encoding: identity"],
          ["Transfer-Encoding: xchunked"],
          ["Content-Length: -1"],
          ["Content-Length: 1e9"]
        ]
        for (const lines of bodies) {
          const response = yield* sendRaw(requestHead("/accounts/put/outer", JSON_TYPE, ...lines), `0\r\n\r\n${inner}`)
          assert.oneOf(parseStatus(response), [400, 501], lines.join())
        }
        assert.isUndefined(yield* getState("smuggled"))
        const twice = requestHead(
          "/accounts/withdraw/two",
          JSON_TYPE,
          "Content-Length: 12",
          "Idempotency-Key: k",
          bearer.trim().replace("ada", "bob")
        )
        assert.strictEqual(parseJsonBody(yield* sendRaw(twice, "{\"amount\":1}")).balance, 99)
        // The idempotency key belongs to ada, the user in the first Authorization header.
        const again = yield* post("/accounts/withdraw/two", { json: { amount: 1 }, key: "k", user: "ada" })
        assert.strictEqual(again.body.balance, 99)
        const other = yield* post("/accounts/withdraw/two", { json: { amount: 1 }, key: "k", user: "bob" })
        assert.strictEqual(other.body.balance, 98)
      }))
    it.effect("Content-Type is parsed leniently, and types other than JSON get 415", () =>
      Effect.gen(function*() {
        const types = [
          ["application/json; charset=utf-8", 202],
          ["APPLICATION/JSON", 202],
          ["text/html", 415],
          ["multipart/form-data", 415],
          ["application/x-www-form-urlencoded", 415],
          ["x", 415]
        ] as const
        for (const [type, status] of types) {
          const response = yield* post("/accounts/put/types", {
            body: "{\"note\":\"a\"}",
            headers: { "content-type": type }
          })
          assert.strictEqual(response.status, status, type)
        }
      }))
    it.effect("a crafted idempotency key or user name does not collide with another user's key", () =>
      Effect.gen(function*() {
        // These pairs try to collide in a naive concatenation of user and key.
        const withdraw = (user: string, key: string) =>
          post("/accounts/withdraw/scopes", { json: { amount: 1 }, user, key })
        assert.strictEqual((yield* withdraw("ada", "\",\"1")).body.balance, 99)
        assert.strictEqual((yield* withdraw("ada", "1")).body.balance, 98)
        assert.strictEqual((yield* withdraw("adax", "1")).body.balance, 97)
      }))
  })

  describe("disconnecting clients", () => {
    const tuid = ["account", "leaving"]

    it.effect("an HTTP client that aborts a call leaves no waiting call behind", () =>
      Effect.gen(function*() {
        const calls = yield* Effect.forkChild(
          Effect.all(Array.from({ length: 20 }, () => post("/accounts/wait/leaving")), { concurrency: "unbounded" })
        )
        yield* untilWaiting(tuid, 20)
        yield* Fiber.interrupt(calls)
        yield* untilWaiting(tuid, 0)
        assert.deepStrictEqual(yield* countWaiting(tuid), { calls: 0, rows: 0 })
      }))
    it.effect("a socket that is destroyed during a call leaves no waiting call behind", () =>
      Effect.gen(function*() {
        const sockets = yield* Effect.forkChild(
          Effect.all(
            Array.from({ length: 5 }, () => sendRaw(requestHead("/accounts/wait/leaving", "Content-Length: 0"))),
            { concurrency: "unbounded" }
          )
        )
        yield* untilWaiting(tuid, 5)
        // Interrupting the fiber destroys the sockets.
        yield* Fiber.interrupt(sockets)
        yield* untilWaiting(tuid, 0)
      }))
    it.effect("no message is sent when a client disconnects in the middle of a body", () =>
      Effect.gen(function*() {
        yield* writeAndDisconnect(requestHead("/accounts/put/leaving", JSON_TYPE, "Content-Length: 100"), "{\"note\":")
        const notes = yield* post("/accounts/notes/leaving")
        assert.deepStrictEqual(notes.body, [])
      }))
  })

  describe("RPC requests", () => {
    const rpc = (body: string) => post("/rpc", { body, headers: { "content-type": "application/ndjson" } })
    const request = (fields: object) =>
      JSON.stringify({
        _tag: "Request",
        id: "1",
        tag: "Account.Notes",
        payload: { tuid: "rpc" },
        headers: [],
        ...fields
      })

    it.effect("an RPC tag that is not exposed or names an Object.prototype member is unknown", () =>
      Effect.gen(function*() {
        for (const tag of ["Account.Secret", "Account.Tick", "Secret", "__proto__", "constructor", "toString", ""]) {
          const { text } = yield* rpc(`${request({ tag })}\n`)
          assert.include(text, "Unknown request tag", tag)
        }
      }))
    it.effect("an RPC request with an invalid payload fails and is not handled", () =>
      Effect.gen(function*() {
        for (
          const payload of [
            null,
            {},
            { tuid: 7 },
            { tuid: "rpc", payload: { note: 1 } },
            { payload: { note: "a" } },
            []
          ]
        ) {
          const { text } = yield* rpc(`${request({ tag: "Account.Put", payload })}\n`)
          assert.include(text, "\"Failure\"", JSON.stringify(payload))
          assert.notInclude(text, "\"Success\"", JSON.stringify(payload))
        }
        assert.isUndefined(yield* getState("rpc"))
      }))
    it.effect("an RPC request with an invalid address or headers fails without affecting others", () =>
      Effect.gen(function*() {
        const half = yield* rpc(`${request({ payload: { tuid: "\ud800" } })}\n`)
        assert.include(half.text, "\"InvalidTuid\"")
        // RPC headers are part of the body and can be any JSON value. None of these is a valid idempotency key.
        for (const key of [7, {}, null, ["a"], true, ""]) {
          const { text } = yield* rpc(`${request({ headers: [["idempotency-key", key]] })}\n`)
          assert.include(text, "\"InvalidOption\"", JSON.stringify(key))
        }
        for (
          const headers of [null, 5, "x", [[1]], [["authorization", {}]], JSON.parse("{\"__proto__\":\"x\"}"), [[]], {}]
        ) {
          yield* rpc(`${request({ headers })}\n`)
        }
        const { text } = yield* rpc(`${request({})}\n`)
        assert.include(text, "\"Success\"")
      }))
    it.effect("a malformed RPC body does not affect other requests", () =>
      Effect.gen(function*() {
        const bodies = [
          "",
          "{",
          "null\n",
          "[]\n",
          "1\n",
          "{}\n",
          request({ id: {} }),
          "{\"_tag\":\"Ack\",\"requestId\":\"9\"}\n",
          "\u0000\n"
        ]
        for (const body of bodies) yield* rpc(body)
        const { text } = yield* rpc(`${request({})}\n`)
        assert.include(text, "\"Success\"")
      }))
  })

  it.effect("hostile HTTP requests cause no internal errors", () =>
    Effect.gen(function*() {
      assert.deepStrictEqual((yield* LogLines).filter((line) => line.includes("proxied request")), [])
    }))
})
