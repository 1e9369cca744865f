/** Tests the status codes and bodies of the HTTP endpoints, using `fetch`. */
import { assert, describe, layer } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import { BackendError } from "effect-dgen"
import { memoryWithCommitHook } from "../../support/driver.ts"
import { post } from "./requests.ts"
import { Account, HandlerCounts, layerTestServer, LogLines, untilWaiting } from "./support.ts"

const failing = { enabled: false }

/** A store whose commits fail while `failing.enabled` is set. */
const store = memoryWithCommitHook((_, commit) =>
  failing.enabled
    ? Effect.fail(
      new BackendError.BackendError({ reason: new BackendError.CommitUnknown({ message: "a store secret" }) })
    )
    : commit
)

/** Returns the log line that contains an error id. */
const findLogLine = (id: string) => Effect.map(LogLines, (lines) => lines.find((line) => line.includes(id)))

layer(layerTestServer(store), { excludeTestServices: true })("the HTTP proxy", (it) => {
  describe("message results", () => {
    it.effect("a cast is accepted with 202, and is handled", () =>
      Effect.gen(function*() {
        const put = yield* post("/accounts/put/casts", { json: { note: "a" } })
        assert.deepStrictEqual([put.status, put.text], [202, ""])
        const notes = yield* post("/accounts/notes/casts")
        assert.deepStrictEqual([notes.status, notes.body], [200, ["a"]])
      }))
    it.effect("a call returns 200, or 204 when its reply is void", () =>
      Effect.gen(function*() {
        const withdrawn = yield* post("/accounts/withdraw/calls", { json: { amount: 1 } })
        assert.deepStrictEqual([withdrawn.status, withdrawn.body], [200, { balance: 99, by: "account" }])
        const frozen = yield* post("/accounts/freeze/calls")
        assert.deepStrictEqual([frozen.status, frozen.text], [204, ""])
      }))
    it.effect("a declared error has the status of its annotation, or 409 by default", () =>
      Effect.gen(function*() {
        const overdrawn = yield* post("/accounts/withdraw/errors", { json: { amount: 1_000 } })
        assert.deepStrictEqual([overdrawn.status, overdrawn.body], [402, { _tag: "Overdrawn", balance: 100 }])
        yield* post("/accounts/freeze/errors")
        const frozen = yield* post("/accounts/withdraw/errors", { json: { amount: 1 } })
        assert.deepStrictEqual(
          [frozen.status, frozen.body],
          [409, {
            _tag: "Frozen",
            since: "2026-01-01T00:00:00.000Z"
          }]
        )
      }))
  })

  describe("client errors", () => {
    it.effect("an invalid payload gets 400 with the name of the field", () =>
      Effect.gen(function*() {
        const { body, status } = yield* post("/accounts/withdraw/wrong", { json: { amount: "much" } })
        assert.strictEqual(status, 400)
        assert.include(body, {
          _tag: "InvalidPayload",
          server: "Account",
          tuid: "wrong",
          tag: "Withdraw",
          field: "amount"
        })
        assert.strictEqual((yield* post("/accounts/withdraw/wrong", { json: {} })).body.field, "amount")
        assert.strictEqual(
          (yield* post("/accounts/withdraw/wrong", { json: { amount: 1, at: "then" } })).body.field,
          "at"
        )
        assert.deepStrictEqual(
          yield* Effect.flatMap(Account.client({ tuid: ["account", "wrong"] }), (account) => account.state),
          undefined
        )
      }))
    it.effect("an address that fails its schema or is not a valid tuid gets 400", () =>
      Effect.gen(function*() {
        const letters = yield* post("/quick/wait/abc")
        assert.deepStrictEqual(
          [letters.status, letters.body._tag, letters.body.server],
          [400, "InvalidTuid", "Account"]
        )
        const long = yield* post(`/accounts/notes/${"a".repeat(2_100)}`)
        assert.deepStrictEqual([long.status, long.body._tag], [400, "InvalidTuid"])
      }))
    it.effect("an unauthenticated request gets 401 regardless of its payload", () =>
      Effect.gen(function*() {
        assert.strictEqual((yield* post("/accounts/notes/alien", { user: "" })).status, 401)
        assert.strictEqual(
          (yield* post("/accounts/withdraw/alien", { user: "", json: { amount: "much" } })).status,
          401
        )
        assert.strictEqual(
          (yield* post("/accounts/notes/alien", { headers: { authorization: "Bearer x" } })).status,
          401
        )
      }))
    it.effect("a requester without credentials gets 401 or 404 for a malformed address, query or body", () =>
      Effect.gen(function*() {
        for (const address of ["%", "%zz", "%00", "%ed%a0%80", "a?tuid=b", "x".repeat(99)]) {
          for (
            const [type, body] of [["application/json", "{"], ["text/plain", "x".repeat(70_000)], [";", ""]] as const
          ) {
            const { status, text } = yield* post(`/accounts/withdraw/${address}`, {
              user: "",
              headers: { "content-type": type },
              body
            })
            assert.oneOf(status, [401, 404], address)
            assert.strictEqual(text, "")
          }
        }
      }))
    it.effect("a message that is not exposed gets 404", () =>
      Effect.gen(function*() {
        for (
          const path of [
            "/accounts/secret/one",
            "/accounts/tick/one",
            "/quick/notes/1",
            "/accounts/notes",
            "/accounts/notes/a/b"
          ]
        ) {
          assert.strictEqual((yield* post(path)).status, 404, path)
        }
      }))
    it.effect("a body that is not JSON gets 415", () =>
      Effect.gen(function*() {
        const { status } = yield* post("/accounts/put/kinds", {
          body: "note=a",
          headers: { "content-type": "text/plain" }
        })
        assert.strictEqual(status, 415)
      }))
    it.effect("a message that is too large for the store gets 413", () =>
      Effect.gen(function*() {
        const { body, status } = yield* post("/large/put/large", { json: { note: "a".repeat(6_000_000) } })
        assert.deepStrictEqual([status, body._tag, body.tuid], [413, "PayloadTooLarge", "large"])
        assert.isAbove(body.bytes, body.limitBytes)
      }))
  })

  describe("server errors", () => {
    it.effect("a request to a full queue gets 429 with Retry-After", () =>
      Effect.gen(function*() {
        assert.strictEqual((yield* post("/full/push/one")).status, 202)
        const { body, headers, status } = yield* post("/full/push/one")
        assert.deepStrictEqual([status, headers.get("retry-after")], [429, "1"])
        assert.deepStrictEqual(body, { _tag: "QueueFull", server: "Full", tuid: "one", length: 1, limit: 1 })
        const call = yield* post("/full/ask/one", { json: { n: 1 } })
        assert.deepStrictEqual([call.status, call.headers.get("retry-after")], [429, "1"])
      }))
    it.effect("a call that times out gets 504", () =>
      Effect.gen(function*() {
        const { body, status } = yield* post("/quick/wait/1")
        const expected = { _tag: "CallTimeout", server: "Account", tuid: "1", tag: "Wait", timeoutMillis: 100 }
        assert.deepStrictEqual([status, body], [504, expected])
      }))
    it.effect("a waiting call gets 410 when its server terminates", () =>
      Effect.gen(function*() {
        const call = yield* Effect.forkChild(post("/accounts/wait/ended"))
        yield* untilWaiting(["account", "ended"], 1)
        yield* post("/accounts/wipe/ended")
        const { body, status } = yield* Fiber.join(call)
        assert.deepStrictEqual([status, body], [410, { _tag: "ServerKilled", server: "Account", tuid: "ended" }])
      }))
    it.effect("a call gets 503 when its server stops, and the reason is only logged", () =>
      Effect.gen(function*() {
        const { body, headers, status, text } = yield* post("/accounts/stop/stopped")
        assert.deepStrictEqual([status, body._tag, headers.get("retry-after")], [503, "ServerStopped", "1"])
        assert.notInclude(text, "secret")
        assert.include(yield* findLogLine(/for (\w+)$/.exec(body.reason)![1]!), "an internal secret")
      }))
  })

  describe("error sanitising", () => {
    const causes = [
      ["a handler crash", "/accounts/crash/one", "DeadLettered", "an internal secret"],
      ["an invalid reply", "/accounts/badreply/one", "HandlerCrashed", "Expected number"]
    ] as const
    for (const [fault, path, tag, secret] of causes) {
      it.effect(`${fault} gets 500 with an error id, and the cause is only logged`, () =>
        Effect.gen(function*() {
          const { body, status, text } = yield* post(path)
          assert.deepStrictEqual([status, body._tag, body.tuid], [500, tag, "one"])
          assert.notInclude(text, secret)
          assert.include(yield* findLogLine(/^see the log for (\w+)$/.exec(body.cause)![1]!), secret)
        }))
    }
    it.effect("an exception in toTuid gets 500 with an error id, and the cause is only logged", () =>
      Effect.gen(function*() {
        const { body, status, text } = yield* post("/full/push/throws")
        assert.deepStrictEqual([status, body._tag, body.server, body.tag], [500, "InternalError", "Full", "Push"])
        assert.notInclude(text, "secret")
        assert.include(yield* findLogLine(body.id), "an internal secret")
      }))
    it.effect("an unavailable store gets 503 with an error id, and the cause is only logged", () =>
      Effect.gen(function*() {
        failing.enabled = true
        const { body, headers, status, text } = yield* Effect.ensuring(
          post("/accounts/put/away", { json: { note: "a" } }),
          Effect.sync(() => failing.enabled = false)
        )
        assert.deepStrictEqual([status, body._tag, headers.get("retry-after")], [503, "StoreUnavailable", "1"])
        assert.notInclude(text, "secret")
        assert.include(yield* findLogLine(body.id), "a store secret")
      }))
    it.effect("a repeated internal error is logged a few times, and every id leads to its cause", () =>
      Effect.gen(function*() {
        const ids = yield* Effect.replicateEffect(Effect.map(post("/full/push/throws"), ({ body }) => body.id), 20)
        assert.isAbove(new Set(ids).size, 1)
        assert.isBelow(new Set(ids).size, 10)
        for (const id of ids) assert.include(yield* findLogLine(id), "an internal secret")
      }))
  })

  it.effect("two definitions that share a tuid are served as two servers", () =>
    Effect.gen(function*() {
      yield* post("/accounts/freeze/other")
      const before = yield* Effect.flatMap(Account.client({ tuid: ["account", "other"] }), (account) => account.state)
      assert.isBelow((yield* post("/siblings/ask/other")).status, 300)
      const after = yield* Effect.flatMap(Account.client({ tuid: ["account", "other"] }), (account) => account.state)
      assert.deepStrictEqual(after, before)
    }))

  describe("the Idempotency-Key header", () => {
    const withdrawals = Effect.map(HandlerCounts, ({ withdrawals }) => withdrawals)

    it.effect("requests with the same Idempotency-Key get the same reply and are handled once", () =>
      Effect.gen(function*() {
        const withdraw = post("/accounts/withdraw/keys", { json: { amount: 10 }, key: "order-1" })
        const before = yield* withdrawals
        const responses = yield* Effect.replicateEffect(withdraw, 8, { concurrency: "unbounded" })
        for (const { body, status } of responses) {
          assert.deepStrictEqual([status, body], [200, { balance: 90, by: "account" }])
        }
        assert.deepStrictEqual((yield* withdraw).body, { balance: 90, by: "account" })
        assert.strictEqual(yield* withdrawals, before + 1)
        const without = yield* post("/accounts/withdraw/keys", { json: { amount: 10 } })
        assert.strictEqual(without.body.balance, 80)
      }))
    it.effect("a retry with the same Idempotency-Key gets the same declared error", () =>
      Effect.gen(function*() {
        const withdraw = post("/accounts/withdraw/keyedErrors", { json: { amount: 200 }, key: "order-1" })
        assert.deepStrictEqual((yield* withdraw).body, { _tag: "Overdrawn", balance: 100 })
        yield* post("/accounts/withdraw/keyedErrors", { json: { amount: 50 } })
        assert.deepStrictEqual((yield* withdraw).body, { _tag: "Overdrawn", balance: 100 })
      }))
    it.effect("a cast that is resent with its Idempotency-Key gets 202 from a full queue", () =>
      Effect.gen(function*() {
        const responses = yield* Effect.forEach(["a", "b", "a"], (key) => post("/full/push/keys", { key }))
        assert.deepStrictEqual(responses.map(({ status }) => status), [202, 429, 202])
      }))
    it.effect("a group without the option idempotencyKey answers the header with 400, and names the choices", () =>
      Effect.gen(function*() {
        const { body, status } = yield* post("/siblings/ask/refused", { key: "a" })
        assert.deepStrictEqual([status, body._tag, body.option], [400, "InvalidOption", "Idempotency-Key"])
        assert.match(body.problem, /option idempotencyKey.*idempotencyKeyFromHeader.*"ignore"/)
        assert.strictEqual((yield* post("/siblings/ask/refused")).status, 204)
      }))
    it.effect("an Idempotency-Key is scoped to its user", () =>
      Effect.gen(function*() {
        const withdraw = (user: string) =>
          post("/accounts/withdraw/users", { json: { amount: 10 }, key: "order-1", user })
        assert.strictEqual((yield* withdraw("ada")).body.balance, 90)
        assert.strictEqual((yield* withdraw("bob")).body.balance, 80)
        assert.strictEqual((yield* withdraw("ada")).body.balance, 90)
      }))
    it.effect("a cast with an Idempotency-Key takes effect once", () =>
      Effect.gen(function*() {
        const put = post("/accounts/put/keyedCasts", { json: { note: "a" }, key: "note-1" })
        for (const { status } of [yield* put, yield* put]) assert.strictEqual(status, 202)
        assert.deepStrictEqual((yield* post("/accounts/notes/keyedCasts")).body, ["a"])
      }))
    it.effect("an Idempotency-Key reused with another payload gets 422 with the key as it was sent", () =>
      Effect.gen(function*() {
        yield* post("/accounts/withdraw/reused", { json: { amount: 10 }, key: "order-1" })
        const { body, status } = yield* post("/accounts/withdraw/reused", { json: { amount: 20 }, key: "order-1" })
        const expected = {
          _tag: "IdempotencyKeyReused",
          server: "Account",
          tuid: "reused",
          tag: "Withdraw",
          idempotencyKey: "order-1"
        }
        assert.deepStrictEqual([status, body], [422, expected])
      }))
    it.effect("an empty or overlong Idempotency-Key gets 400, and the message is not handled", () =>
      Effect.gen(function*() {
        const before = yield* withdrawals
        for (const key of ["", "k".repeat(300)]) {
          const { body, status } = yield* post("/accounts/withdraw/badKeys", { json: { amount: 10 }, key })
          assert.deepStrictEqual([status, body._tag, body.option], [400, "InvalidOption", "idempotencyKey"])
        }
        assert.strictEqual(yield* withdrawals, before)
      }))
  })
})
