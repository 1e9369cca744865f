/** Tests what a derived HTTP or RPC client gets from a group that does not use its idempotency key. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { FetchHttpClient, HttpRouter, HttpServer } from "effect/http"
import { HttpApi, HttpApiBuilder, HttpApiClient, OpenApi } from "effect/http-api"
import { RpcClient, RpcSerialization, RpcServer } from "effect/rpc"

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int }), Bump: DgenServer.cast() }
}) {}

const CounterHost = Counter.layerHost(Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, n) => DgenServer.reply(n + 1, n + 1), Bump: (_, n) => DgenServer.noReply(n + 1) }
}))

interface Client {
  readonly add: Effect.Effect<number, unknown>
  readonly bump: Effect.Effect<unknown, unknown>
  readonly count: Effect.Effect<number, unknown>
}

const tuid = "one"

/** Serves a group over both transports, with the server's handler in the place of `fetch`. */
const connect = Effect.fnUntraced(function*(idempotencyKey: "ignore" | undefined) {
  const options = {
    messages: ["Add", "Bump"],
    views: { count: Schema.Int },
    tuid: { schema: Schema.String, toTuid: (name: string) => [name] },
    authorization: "public",
    idempotencyKey
  } as const
  const Api = HttpApi.make("api").add(DgenProxy.toHttpApiGroup("counters", Counter, options))
  const Rpcs = DgenProxy.toRpcGroup(Counter, options)
  const functions = { views: { count: (n: number) => n } }
  const routes = Layer.merge(
    HttpApiBuilder.layer(Api),
    RpcServer.layerHttp({ group: Rpcs, path: "/rpc", protocol: "http" })
  ).pipe(
    Layer.provide(DgenProxyServer.layerHttpApi(Api, "counters", Counter, functions)),
    Layer.provide(DgenProxyServer.layerRpcHandlers(Counter, functions)),
    Layer.provide([CounterHost, HttpServer.layerServices, RpcSerialization.layerJson]),
    Layer.provide(Layer.provide(Tenant.layer(["counters"]), MemoryBackend.layer)),
    Layer.provideMerge(Logger.layer([]))
  )
  const { handler } = yield* Effect.acquireRelease(
    Effect.sync(() => HttpRouter.toWebHandler(routes, { disableLogger: true })),
    ({ dispose }) => Effect.promise(dispose)
  )
  const Fetch = Layer.succeed(FetchHttpClient.Fetch, (url, init) => handler(new Request(url, init)))
  const services = yield* Layer.build(
    RpcClient.layerProtocolHttp({ url: "http://localhost/rpc" }).pipe(
      Layer.provide(RpcSerialization.layerJson),
      Layer.provideMerge(Layer.provide(FetchHttpClient.layer, Fetch))
    )
  )
  const { counters } = yield* Effect.provide(HttpApiClient.make(Api, { baseUrl: "http://localhost" }), services)
  const rpc = yield* Effect.provide(RpcClient.make(Rpcs), services)
  const params = { tuid }
  const HTTP: Client = {
    add: counters.Add({ params }),
    bump: counters.Bump({ params }),
    count: counters.count({ params })
  }
  const RPC: Client = {
    add: rpc["Counter.Add"](params),
    bump: rpc["Counter.Bump"](params),
    count: rpc["Counter.count"](params)
  }
  return { HTTP, RPC, openApi: JSON.stringify(OpenApi.fromApi(Api)) }
})

const withKey = DgenProxy.withIdempotencyKey("key")

for (const transport of ["HTTP", "RPC"] as const) {
  it.live(`a group without idempotencyKey refuses a message with a key over ${transport}, but serves a view`, () =>
    Effect.gen(function*() {
      const { add, bump, count } = (yield* connect(undefined))[transport]
      for (const send of [add, bump]) {
        assert.deepInclude(yield* Effect.flip(withKey(send)), { _tag: "InvalidOption", option: "Idempotency-Key" })
      }
      assert.deepStrictEqual([yield* add, yield* withKey(count)], [1, 1])
    }))

  it.live(`a group that ignores the header handles each repetition over ${transport}`, () =>
    Effect.gen(function*() {
      const { [transport]: { add }, openApi } = yield* connect("ignore")
      assert.deepStrictEqual([yield* withKey(add), yield* withKey(add)], [1, 2])
      assert.notInclude(openApi, "idempotency-key")
    }))
}
