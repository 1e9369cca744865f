/** Tests that `Admin.servers.cast` validates a payload against the stored description of its schema. */
import { assert, describe } from "@effect/vitest"
import { Effect, identity, Layer, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { createHash } from "node:crypto"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { makeTests, until } from "../../server/support.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { atOnce } from "../../support/within.ts"
import { tenantRows } from "./populated.ts"
import { dashboard } from "./requests.ts"

const { transact } = Tenant

const Line = Schema.Struct({ sku: Schema.NonEmptyString, count: Schema.Int })

const messages = {
  Import: DgenServer.cast({ payload: { json: Schema.String } }),
  Order: DgenServer.cast({ payload: { lines: Schema.Array(Line), due: Schema.DateTimeUtc } }),
  Login: DgenServer.cast({
    payload: {
      pin: Schema.Redacted(Schema.String.check(Schema.isPattern(/^\d+$/))),
      tokens: Schema.optionalKey(Schema.Redacted(Schema.Record(Schema.String, Schema.Int)))
    }
  }),
  Even: DgenServer.cast({ payload: Schema.Int.check(Schema.makeFilter((n) => n % 2 === 0 || "must be even")) }),
  Ping: DgenServer.cast(),
  Count: DgenServer.call({ success: Schema.Int })
}

const tuid = ["main"]

/**
 * Starts a server that counts its casts, in a separate tenant layer. `declared` holds the messages of one application
 * version.
 */
const start = (declared: object, consume: boolean) =>
  Effect.gen(function*() {
    const Importer: any = DgenServer.Service<any>()("Importer", { state: Schema.Int, messages: declared as any })
    const handlers = Object.fromEntries(
      Object.keys(declared).map((tag) => [
        tag,
        (_: unknown, count: number) => tag === "Count" ? DgenServer.reply(count, count) : DgenServer.noReply(count + 1)
      ])
    )
    const context = yield* Layer.build(Layer.fresh(Tenant.layer((yield* CurrentTenant).path)))
    const started: Effect.Effect<any> = Importer.start(Importer.behaviour({ init: Effect.succeed(0), handlers }), {
      tuid,
      consume
    })
    return yield* Effect.provide(started, context)
  })

const cast = (tag: string, payload?: unknown) => transact(Admin.servers.cast("Importer", tuid, tag, payload))

const due = "2030-01-01T00:00:00Z"

const INVALID: ReadonlyArray<readonly [tag: string, payload: unknown, pattern: RegExp]> = [
  ["Import", { jsno: 1 }, /"jsno": Expected no excess property; "json": Missing key/],
  ["Import", { json: 1 }, /"json": Expected string/],
  ["Import", { json: "", extra: "hunter2" }, /"extra"/],
  ["Import", null, /the payload: Expected object/],
  ["Import", undefined, /it takes a payload/],
  ["Ping", {}, /it takes no payload/],
  ["Count", undefined, /it is a call/],
  ["Order", { lines: [{ sku: "a", count: 1 }, { sku: "", count: 0.5 }], due }, /"lines.1.sku".*"lines.1.count"/],
  ["Order", { lines: [], due: "tomorrow" }, /"due"/],
  ["Login", { pin: "hunter2" }, /"pin" \(redacted\)/],
  ["Login", { pin: "1", tokens: { hunter2: "hunter2" } }, /"tokens" \(redacted\)/],
  ["Login", { pn: "hunter2" }, /"pn"/]
]

storeSuite((store, backend) => {
  const test = makeTests(backend, "payloads")
  // Uses the live clock, because virtual time does not wait for the dashboard's asynchronous file and request reads.
  const inRealTime = makeTests(backend, "payloads in real time", identity)
  describe(`${store}: payload validation in Admin.servers.cast`, () => {
    inRealTime(
      "an invalid payload is not sent, and the error names the field but not its value",
      Effect.gen(function*() {
        yield* Effect.scoped(start(messages, false))
        const send = yield* dashboard(() => true)
        const before = yield* tenantRows
        for (const [tag, payload, pattern] of INVALID) {
          const error = yield* Effect.flip(cast(tag, payload))
          assert.deepInclude(error, { _tag: "InvalidOption", server: "Importer", tag })
          assert.match(error.message, pattern)
          assert.notInclude(JSON.stringify(error), "hunter2")
          const { status, text } = yield* send({
            operation: "servers.cast",
            definition: "Importer",
            tuid: `["main"]`,
            tag,
            payload
          })
          assert.strictEqual(status, 400)
          assert.include(text, error.message)
        }
        assert.deepStrictEqual(yield* tenantRows, before)
        yield* cast("Import", { json: "{}" })
        yield* cast("Order", { lines: [{ sku: "ink", count: 2 }], due })
        yield* cast("Login", { pin: "1", tokens: { a: 1 } })
        const importer = yield* start(messages, true)
        assert.strictEqual(yield* importer.call("Count") as Effect.Effect<number>, 3)
      })
    )

    test(
      "a payload that only a custom filter rejects is dead-lettered immediately and does not block the server",
      Effect.gen(function*() {
        const importer = yield* start(messages, true)
        yield* cast("Even", 1)
        yield* cast("Even", 2)
        assert.strictEqual(yield* atOnce(importer.call("Count") as Effect.Effect<number>), 1)
        const { items } = yield* transact(Admin.deadLetters.list("Importer", tuid))
        assert.deepStrictEqual(items.map(({ cause }) => cause.includes("must be even")), [true])
      })
    )

    test(
      "a payload that was validated against a newer application version waits for that version",
      Effect.gen(function*() {
        const newer = { ...messages, Import: DgenServer.cast({ payload: { json: Schema.Int } }) }
        yield* start(messages, true)
        yield* Effect.scoped(start(newer, false))
        yield* cast("Import", { json: 1 })
        const waiting = yield* until(
          transact(Admin.servers.get("Importer", tuid)),
          ({ firstUndecodableAt }) => firstUndecodableAt !== undefined
        )
        assert.strictEqual(waiting.deadLetters, 0)
        const importer = yield* start(newer, true)
        assert.strictEqual(yield* importer.call("Count") as Effect.Effect<number>, 1)
      })
    )

    test(
      "a payload description that is too large to store does not affect the definition's other messages",
      Effect.gen(function*() {
        const incompressible = createHash("shake256", { outputLength: 100_000 }).digest("base64")
        const Huge = DgenServer.cast({ payload: Schema.String.check(Schema.isStartingWith(incompressible)) })
        yield* Effect.scoped(start({ Huge, ...messages }, false))
        assert.include((yield* Effect.flip(cast("Huge", incompressible))).message, "no usable description")
        yield* cast("Import", { json: "{}" })
      })
    )

    test(
      "a message without a stored description of its payload is not sent",
      Effect.gen(function*() {
        const { Login: _, ...withoutLogin } = messages
        yield* Effect.scoped(start(messages, false))
        yield* Effect.scoped(start(withoutLogin, false))
        assert.include((yield* Effect.flip(cast("Login", { pin: "1" }))).message, "no usable description")
      })
    )
  })
})
