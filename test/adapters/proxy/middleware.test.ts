/** Tests authorization middleware that dies or hangs. The request is not handled, and no internal details leak. */
import { NodeHttpServer } from "@effect/platform-node"
import { assert, describe, layer } from "@effect/vitest"
import { Cause, Context, Effect, Fiber, Layer, Logger, Schema } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { HttpRouter, HttpServer, HttpServerRequest } from "effect/http"
import { HttpApi, HttpApiBuilder, HttpApiMiddleware } from "effect/http-api"
import { RpcMiddleware, RpcSerialization, RpcServer } from "effect/rpc"
import { createServer } from "node:http"
import { until } from "../../support/until.ts"
import { post } from "./requests.ts"
import { LogLines, Url } from "./support.ts"

class User extends Context.Service<User, string>()("test/auth/User") {}

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ payload: { by: Schema.Int }, success: Schema.Int }) }
}) {}

class Login extends HttpApiMiddleware.Service<Login, { provides: User }>()("test/auth/Login") {}
class RpcLogin extends RpcMiddleware.Service<RpcLogin, { provides: User }>()("test/auth/RpcLogin") {}

/** Dies for the user `dies`, hangs for the user `hangs`, and accepts all other users. */
const authorize = (authorization: string | undefined) => {
  const [, user = ""] = /^Bearer token-of-(\w+)$/.exec(authorization ?? "") ?? []
  return user === "dies"
    ? Effect.die(new Error("an internal secret"))
    : user === "hangs"
    ? hangForever
    : Effect.succeed(user)
}

const hanging = { now: 0 }
const hangForever = Effect.acquireUseRelease(
  Effect.sync(() => void hanging.now++),
  () => Effect.never,
  () => Effect.sync(() => void hanging.now--)
)

const options = {
  messages: ["Add"],
  tuid: { schema: Schema.String, toTuid: (name: string) => Effect.map(User, (user) => [user, name]) },
  idempotencyKey: DgenProxy.idempotencyKeyFromHeader(User)
} as const

class Api extends HttpApi.make("auth").add(
  DgenProxy.toHttpApiGroup("counters", Counter, { ...options, authorization: Login }).prefix("/counters")
) {}
class Rpcs extends DgenProxy.toRpcGroup(Counter, { ...options, authorization: RpcLogin }) {}

const Handlers = Layer.merge(
  HttpApiBuilder.layer(Api).pipe(Layer.provide(DgenProxyServer.layerHttpApi(Api, "counters", Counter))),
  RpcServer.layer(Rpcs).pipe(
    Layer.provide(RpcServer.layerProtocolHttp({ path: "/rpc" })),
    Layer.provide(DgenProxyServer.layerRpcHandlers(Counter)),
    Layer.provide(RpcSerialization.layerNdjson)
  )
).pipe(Layer.provide([
  Layer.succeed(
    Login,
    (handler) =>
      Effect.flatMap(
        HttpServerRequest.HttpServerRequest,
        ({ headers }) =>
          Effect.flatMap(authorize(headers["authorization"]), (user) => Effect.provideService(handler, User, user))
      )
  ),
  Layer.succeed(
    RpcLogin,
    (handler, { headers }) =>
      Effect.flatMap(authorize(headers["authorization"]), (user) => Effect.provideService(handler, User, user))
  )
]))

const lines: Array<string> = []
const logger = Logger.make(({ cause, message }) => {
  lines.push([message, cause].flat().map((part) => Cause.isCause(part) ? Cause.pretty(part) : String(part)).join(" "))
})

const HttpFrontend = Layer.effect(Url, HttpServer.addressFormattedWith(Effect.succeed)).pipe(
  Layer.merge(HttpRouter.serve(Handlers, { disableLogger: true, disableListenLog: true })),
  Layer.provide(
    NodeHttpServer.layer(createServer, { port: 0, host: "127.0.0.1", gracefulShutdownTimeout: "1 second" })
  ),
  Layer.provide(Counter.layerHost(Counter.behaviour({
    init: Effect.succeed(0),
    handlers: { Add: ({ by }, sum) => DgenServer.reply(sum + by, sum + by) }
  }))),
  Layer.provideMerge(Tenant.layer(["auth"]).pipe(Layer.provide(MemoryBackend.layer))),
  Layer.provideMerge(Layer.merge(Layer.succeed(LogLines, lines), Logger.layer([logger])))
)

const add = (user: string, more: object = {}) => post("/counters/add/one", { user, json: { by: 1 }, ...more })

const rpc = (user: string) =>
  post("/rpc", {
    // effect/rpc would merge an HTTP header with the RPC header of the same name.
    user: "",
    headers: { "content-type": "application/ndjson" },
    body: `${
      JSON.stringify({
        _tag: "Request",
        id: "1",
        tag: "Counter.Add",
        payload: { tuid: "one", payload: { by: 1 } },
        headers: [["authorization", `Bearer token-of-${user}`]]
      })
    }\n`
  })

const untilHanging = (count: number) => until(Effect.sync(() => hanging.now), (now) => now === count)

layer(HttpFrontend, { excludeTestServices: true })("authorization middleware", (it) => {
  const getSum = (user: string) => Effect.flatMap(Counter.client({ tuid: [user, "one"] }), (counter) => counter.state)

  describe("defects", () => {
    it.effect("a defect in HTTP middleware rejects the request with 500 and leaks no details", () =>
      Effect.gen(function*() {
        const { status, text } = yield* add("dies")
        assert.strictEqual(status, 500)
        assert.notInclude(text, "secret")
        assert.isUndefined(yield* getSum("dies"))
      }))
    it.effect("a defect in RPC middleware rejects the request with InternalError and leaks no details", () =>
      Effect.gen(function*() {
        const { text } = yield* rpc("dies")
        assert.notInclude(text, "\"Success\"")
        assert.notInclude(text, "secret")
        const [, id] = /"id":"(\w{18})"/.exec(text)!
        assert.include(text, "\"InternalError\"")
        assert.include((yield* LogLines).find((line) => line.includes(id!)), "an internal secret")
        assert.isUndefined(yield* getSum("dies"))
      }))
  })

  describe("hangs", () => {
    for (const [name, ask] of [["over HTTP", add], ["over RPC", rpc]] as const) {
      it.effect(`middleware that hangs ${name} is interrupted with its request and blocks no other request`, () =>
        Effect.gen(function*() {
          const waiting = yield* Effect.forkChild(
            Effect.all(Array.from({ length: 10 }, () => ask("hangs")), { concurrency: "unbounded" })
          )
          yield* untilHanging(10)
          assert.include((yield* ask(`other${name.length}`)).text, "1")
          yield* Fiber.interrupt(waiting)
          yield* untilHanging(0)
          assert.isUndefined(yield* getSum("hangs"))
        }))
    }
  })

  describe("user identity", () => {
    it.effect("concurrent requests of two users with the same Idempotency-Key do not share a result", () =>
      Effect.gen(function*() {
        const users = ["eve", "mallory"]
        const responses = yield* Effect.all(
          Array.from({ length: 20 }, (_, n) => add(users[n % 2]!, { key: "shared key" })),
          { concurrency: "unbounded" }
        )
        for (const { status, text } of responses) assert.deepStrictEqual([status, text], [200, "1"])
        for (const user of users) assert.strictEqual(yield* getSum(user), 1)
      }))
  })
})
