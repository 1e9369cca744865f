/** Tests which pages may use a visitor's credentials, and for how long and how often a client may subscribe. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Fiber, Layer, Redacted, Schema, type Scope, Stream } from "effect"
import { DgenProxy, DgenProxyServer } from "effect-dgen"
import { HttpEffect, HttpRouter, HttpServer } from "effect/http"
import { HttpApi, HttpApiBuilder } from "effect/http-api"
import { RpcSerialization, RpcServer, RpcTest } from "effect/rpc"
import { captureLogs } from "../../server/support.ts"
import { idle } from "../../support/idle.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { Room, Rooms, sayIn } from "./rooms.ts"

const Pin = Schema.Redacted(Schema.String).check(Schema.makeFilter((pin) => `${Redacted.value(pin)} is no pin`))

const group = {
  views: { text: Schema.String, pin: Pin },
  tuid: { schema: Schema.String, toTuid: (name: string) => [name] },
  authorization: "public",
  allowedOrigins: ["https://partner.example"],
  maxSubscriptions: 1,
  subscriptionLifetime: "1 minute"
} as const
const functions = { views: { text: (text: string) => text, pin: (text: string) => Redacted.make(text) } }

const Api = HttpApi.make("access").add(DgenProxy.toHttpApiGroup("rooms", Room, group))
const Rpcs = DgenProxy.toRpcGroup(Room, group)
const App = Layer.provideMerge(DgenProxyServer.layerRpcHandlers(Room, functions), Rooms)

const Routes = Layer.merge(
  Layer.provide(HttpApiBuilder.layer(Api), DgenProxyServer.layerHttpApi(Api, "rooms", Room, functions)),
  RpcServer.layerHttp({ group: Rpcs, path: "/rpc", protocol: "http" })
).pipe(Layer.provide([RpcSerialization.layerJson, HttpServer.layerServices]))

const test = (title: string, body: Effect.Effect<void, unknown, Layer.Success<typeof App> | Scope.Scope>) =>
  itVirtual(title, () => Effect.andThen(sayIn("a", "private"), body).pipe(Effect.scoped, Effect.provide(App)))

const send = Effect.fnUntraced(function*(path: string, init?: RequestInit) {
  const app = yield* HttpRouter.toHttpEffect(Routes)
  const handle = HttpEffect.toWebHandlerWith<Scope.Scope, never>(yield* Effect.context<Scope.Scope>())(app as never)
  return yield* Effect.promise(async () => (await handle(new Request(`https://shop.example${path}`, init))).text())
})

const cookie = "session=ada"
const origin = "https://evil.example"

const REQUESTS: Record<string, readonly [headers: Record<string, string>, isAllowed: boolean]> = {
  "a cookie from another origin": [{ cookie, origin }, false],
  "a cookie from a sandboxed page": [{ cookie, origin: "null" }, false],
  "a cookie from another subdomain": [{ cookie, "sec-fetch-site": "same-site" }, false],
  "basic authentication from another origin": [{ authorization: "Basic YTpi", origin }, false],
  "a bearer token from another origin": [{ authorization: "Bearer a", origin }, true],
  "a cookie from its own origin": [{ cookie, origin: "https://shop.example" }, true],
  "a cookie from an allowed origin": [{ cookie, origin: "https://partner.example" }, true]
}

for (const [kind, [headers, isAllowed]] of Object.entries(REQUESTS)) {
  test(
    `a proxy ${isAllowed ? "accepts" : "refuses"} ${kind}, over HTTP and RPC`,
    Effect.gen(function*() {
      const body = JSON.stringify({ _tag: "Request", id: "1", tag: "Room.text", payload: { tuid: "a" }, headers: [] })
      const expected = isAllowed ? "private" : "CrossOriginRequest"
      assert.include(yield* send("/text/a", { headers }), expected)
      assert.include(yield* send("/rpc", { method: "POST", headers, body }), expected)
    })
  )
}

test(
  "a subscription ends within its lifetime, and counts towards maxSubscriptions until then",
  Effect.gen(function*() {
    const client = yield* RpcTest.makeClient(Rpcs)
    const subscribe = Stream.runCollect(client["Room.textChanges"]({ tuid: "a" }))
    const startMillis = yield* Clock.currentTimeMillis
    const first = yield* Effect.tap(Effect.forkChild(subscribe), idle)
    assert.strictEqual((yield* Effect.flip(subscribe))._tag, "TooManySubscriptions")
    assert.deepStrictEqual(yield* Fiber.join(first), ["private"])
    assert.isAtMost((yield* Clock.currentTimeMillis) - startMillis, 60_000)
    assert.deepStrictEqual(yield* Effect.andThen(idle, subscribe), ["private"])
  })
)

test(
  "the log names a view that its schema rejects, but does not quote its secret",
  Effect.gen(function*() {
    const logs = captureLogs()
    assert.include(yield* Effect.provide(send("/pin/a"), logs.layer), "InternalError")
    assert.include(logs.lines.join(), `the view "pin"`)
    assert.notInclude(logs.lines.join(), "private is no pin")
  })
)
