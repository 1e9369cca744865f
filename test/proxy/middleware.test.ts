/** A middleware that dies, or that never decides: nobody gets through, and nothing is told of the inside. */
import { NodeHttpServer } from "@effect/platform-node"
import { assert, describe, layer } from "@effect/vitest"
import { Cause, Context, Effect, Fiber, Layer, Logger, Schema } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { HttpRouter, HttpServer, HttpServerRequest } from "effect/http"
import { HttpApi, HttpApiBuilder, HttpApiMiddleware } from "effect/http-api"
import { RpcMiddleware, RpcSerialization, RpcServer } from "effect/rpc"
import { createServer } from "node:http"
import { until } from "../support/until.ts"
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

/** Who decides: one dies, one never ends, one says that it is somebody. */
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
    // effect/rpc would join a header of the HTTP request with the procedure's header of the same name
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

layer(HttpFrontend, { excludeTestServices: true })("an authorization", (it) => {
  const getSum = (user: string) => Effect.flatMap(Counter.client({ tuid: [user, "one"] }), (counter) => counter.state)

  describe("that dies", () => {
    it.effect("lets nobody through, and tells nothing over HTTP", () =>
      Effect.gen(function*() {
        const { status, text } = yield* add("dies")
        assert.strictEqual(status, 500)
        assert.notInclude(text, "secret")
        assert.isUndefined(yield* getSum("dies"))
      }))
    it.effect("lets nobody through as a procedure", () =>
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

  describe("that never decides", () => {
    for (const [name, ask] of [["over HTTP", add], ["as a procedure", rpc]] as const) {
      it.effect(`is given up with its request, ${name}, and holds up nobody else`, () =>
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

  describe("that says who asks", () => {
    it.effect("makes one header two keys of two users, also of requests at the same time", () =>
      Effect.gen(function*() {
        const users = ["eve", "mallory"]
        const responses = yield* Effect.all(
          Array.from({ length: 20 }, (_, n) => add(users[n % 2]!, { key: "the same" })),
          { concurrency: "unbounded" }
        )
        for (const { status, text } of responses) assert.deepStrictEqual([status, text], [200, "1"])
        for (const user of users) assert.strictEqual(yield* getSum(user), 1)
      }))
  })
})
