/**
 * Type tests for RPC and HTTP proxies. A client has only the exposed messages, with their payload, reply and error
 * types.
 */
import { Context, Effect, Layer, Schema } from "effect"
import { DgenProxy, DgenProxyServer, DgenServer, type Tenant } from "effect-dgen"
import * as Protocol from "effect-dgen/Protocol"
import type { HttpRouter } from "effect/http"
import { HttpApi, HttpApiBuilder, HttpApiClient, HttpApiMiddleware } from "effect/http-api"
import { RpcClient, RpcMiddleware, RpcServer } from "effect/rpc"
import { describe, expect, test } from "tstyche"
import { Counter, type Overflow } from "./counter.ts"

class User extends Context.Service<User, { readonly id: string }>()("test/User") {}
class Auth extends HttpApiMiddleware.Service<Auth, { provides: User }>()("test/Auth") {}
class RpcAuth extends RpcMiddleware.Service<RpcAuth, { provides: User }>()("test/RpcAuth") {}

const tuid = { schema: Schema.Int, toTuid: (n: number) => ["counter", n] }
const idempotencyKey = DgenProxy.idempotencyKeyFromHeader(Effect.map(User, ({ id }) => id))

class Rpcs extends DgenProxy.toRpcGroup(Counter, {
  messages: ["Increment", "Value", "Add", "Clear"],
  tuid,
  authorization: RpcAuth,
  idempotencyKey
}) {}

class Api extends HttpApi.make("api").add(
  DgenProxy.toHttpApiGroup("counters", Counter, {
    messages: ["Increment", "Value", "Reset", "Add", "Clear"],
    tuid,
    authorization: Auth,
    idempotencyKey
  }),
  DgenProxy.toHttpApiGroup("open", Counter, { messages: ["Value"], tuid, authorization: "public" })
) {}

declare const rpcs: Effect.Success<ReturnType<typeof makeRpcs>>
const makeRpcs = () => RpcClient.make(Rpcs)
declare const api: Effect.Success<ReturnType<typeof makeApi>>
const makeApi = () => HttpApiClient.make(Api)

type ErrorOf<E> = E extends Effect.Effect<any, infer Error, any> ? Error : never

describe("RPC clients", () => {
  test("an RPC client has the payload and reply types of each message", () => {
    expect(rpcs["Counter.Increment"]({ tuid: 1, payload: { by: 2 } })).type.toBeAssignableTo<
      Effect.Effect<number, unknown>
    >()
    expect(rpcs["Counter.Value"]({ tuid: 1 })).type.toBeAssignableTo<Effect.Effect<number, unknown>>()
    expect(rpcs["Counter.Add"]({ tuid: 1, payload: { by: 2 } })).type.toBeAssignableTo<Effect.Effect<void, unknown>>()
    expect(rpcs["Counter.Increment"]).type.not.toBeCallableWith({ tuid: 1 })
    expect(rpcs["Counter.Increment"]).type.not.toBeCallableWith({ tuid: 1, payload: { by: "2" } })
    expect(rpcs["Counter.Increment"]).type.not.toBeCallableWith({ tuid: "one", payload: { by: 2 } })
    expect(rpcs["Counter.Increment"]).type.not.toBeCallableWith({ payload: { by: 2 } })
  })
  test("an RPC client fails with the errors of the message and the proxy", () => {
    const increment = rpcs["Counter.Increment"]({ tuid: 1, payload: { by: 2 } })
    expect<Overflow | DgenProxy.CallError>().type.toBeAssignableTo<ErrorOf<typeof increment>>()
    const add = rpcs["Counter.Add"]({ tuid: 1, payload: { by: 2 } })
    expect<DgenProxy.CastError>().type.toBeAssignableTo<ErrorOf<typeof add>>()
    expect<Overflow>().type.not.toBeAssignableTo<ErrorOf<typeof add>>()
    expect<DgenServer.Overloaded>().type.not.toBeAssignableTo<ErrorOf<typeof add>>()
    expect<DgenServer.Overloaded>().type.toBeAssignableTo<DgenProxy.CallError>()
    expect<DgenServer.CallTimeout>().type.not.toBeAssignableTo<ErrorOf<typeof add>>()
    expect<ErrorOf<typeof add>>().type.not.toBe<any>()
  })
  test("an RPC client has only the exposed messages", () => {
    expect(rpcs).type.toHaveProperty("Counter.Value")
    expect(rpcs).type.not.toHaveProperty("Counter.Reset")
    expect(rpcs).type.not.toHaveProperty("Counter.Import")
    expect(rpcs).type.not.toHaveProperty("Counter.Tick")
  })
})

describe("HTTP clients", () => {
  const params = { tuid: 1 }

  test("an HTTP client has the payload and reply types of each message, and needs no headers", () => {
    expect(api.counters.Increment({ params, payload: { by: 2 } })).type.toBeAssignableTo<
      Effect.Effect<number, unknown>
    >()
    expect(api.counters.Value({ params }).pipe(DgenProxy.withIdempotencyKey("1"))).type.toBeAssignableTo<
      Effect.Effect<number, unknown>
    >()
    expect(api.counters.Add({ params, payload: { by: 2 } })).type.toBeAssignableTo<
      Effect.Effect<void, unknown>
    >()
    expect(api.open.Value({ params })).type.toBeAssignableTo<Effect.Effect<number, unknown>>()
    expect(api.counters.Increment).type.not.toBeCallableWith({ params })
    expect(api.counters.Increment).type.not.toBeCallableWith({ params, payload: { by: "2" } })
    expect(api.counters.Increment).type.not.toBeCallableWith({ params: { tuid: "one" }, payload: { by: 2 } })
  })
  test("an HTTP client fails with the errors of the message and the proxy, or with BodyTimeout", () => {
    const increment = api.counters.Increment({ params, payload: { by: 2 } })
    expect<Overflow | DgenProxy.CallError | DgenProxy.BodyTimeout>().type.toBeAssignableTo<ErrorOf<typeof increment>>()
    const add = api.counters.Add({ params, payload: { by: 2 } })
    expect<DgenProxy.CastError>().type.toBeAssignableTo<ErrorOf<typeof add>>()
    expect<Overflow>().type.not.toBeAssignableTo<ErrorOf<typeof add>>()
  })
  test("an HTTP client has only the exposed messages", () => {
    expect(api.counters).type.toHaveProperty("Reset")
    expect(api.counters).type.not.toHaveProperty("Import")
    expect(api.open).type.not.toHaveProperty("Reset")
  })
})

describe("proxy options", () => {
  test("a proxy can expose only declared calls and casts", () => {
    expect(DgenProxy.toRpcGroup).type.toBeCallableWith(Counter, {
      messages: ["Value"],
      tuid,
      authorization: "public" as const
    })
    // @ts-expect-error is not assignable to type
    DgenProxy.toRpcGroup(Counter, { messages: ["Tick"], tuid, authorization: "public" })
    // @ts-expect-error is not assignable to type
    DgenProxy.toHttpApiGroup("counters", Counter, { messages: ["Valeu"], tuid, authorization: "public" })
  })
  test("a proxy requires an authorization option that matches its transport", () => {
    // @ts-expect-error Property 'authorization' is missing in type
    DgenProxy.toRpcGroup(Counter, { messages: ["Value"], tuid })
    // @ts-expect-error Property 'authorization' is missing in type
    DgenProxy.toHttpApiGroup("counters", Counter, { messages: ["Value"], tuid })
    // @ts-expect-error is not assignable to type
    DgenProxy.toRpcGroup(Counter, { messages: ["Value"], tuid, authorization: undefined })
    // @ts-expect-error is not assignable to type
    DgenProxy.toRpcGroup(Counter, { messages: ["Value"], tuid, authorization: "all" })
    // @ts-expect-error is not assignable to type
    DgenProxy.toRpcGroup(Counter, { messages: ["Value"], tuid, authorization: Auth })
    // @ts-expect-error is not assignable to type
    DgenProxy.toHttpApiGroup("counters", Counter, { messages: ["Value"], tuid, authorization: RpcAuth })
  })
  test("a proxy requires a mapping from the address to a tuid", () => {
    // @ts-expect-error Property 'tuid' is missing in type
    DgenProxy.toRpcGroup(Counter, { messages: ["Value"], authorization: "public" })
    DgenProxy.toRpcGroup(Counter, {
      messages: ["Value"],
      // @ts-expect-error Type 'number' is not assignable to type 'string'
      tuid: { schema: Schema.Int, toTuid: (name: string) => ["counter", name] },
      authorization: "public"
    })
  })
  test("proxy callbacks can require only services that the middleware provides", () => {
    DgenProxy.toRpcGroup(Counter, {
      messages: ["Value"],
      tuid: { schema: Schema.Int, toTuid: (n) => Effect.map(User, ({ id }) => ["counter", id, n]) },
      authorization: RpcAuth
    })
    DgenProxy.toHttpApiGroup("counters", Counter, {
      messages: ["Value"],
      tuid,
      authorization: Auth,
      idempotencyKey: ({ address, headers, tag }) => {
        expect(address).type.toBe<number>()
        return headers["request-id"] && `${tag} ${headers["request-id"]}`
      }
    })
    DgenProxy.toHttpApiGroup("counters", Counter, {
      messages: ["Value"],
      tuid,
      authorization: Auth,
      // @ts-expect-error Type 'number' is not assignable to type
      idempotencyKey: () => 1
    })
    // @ts-expect-error Type 'User' is not assignable to type 'never'
    DgenProxy.toRpcGroup(Counter, { messages: ["Value"], tuid, authorization: "public", idempotencyKey })
    DgenProxy.toHttpApiGroup("counters", Counter, {
      messages: ["Value"],
      tuid,
      authorization: "public",
      // @ts-expect-error Type 'User' is not assignable to type 'never'
      idempotencyKey
    })
  })
  test("a proxy can be derived from a protocol without a server definition", () => {
    const CounterProtocol = Protocol.make("Counter", {
      messages: { Add: Protocol.cast({ payload: { by: Schema.Int } }), Tick: Protocol.info() }
    })
    expect(DgenProxy.toRpcGroup(CounterProtocol, { messages: ["Add"], tuid, authorization: "public" }).requests).type
      .toBeAssignableTo<ReadonlyMap<string, { readonly _tag: "Counter.Add" }>>()
    class Server extends DgenServer.Service<Server>()(CounterProtocol, { state: Schema.Int }) {}
    expect<DgenServer.Payload<typeof Server, "Add">>().type.toBe<{ readonly by: number }>()
    // @ts-expect-error 'messages' does not exist in type
    DgenServer.Service<Server>()(CounterProtocol, { state: Schema.Int, messages: {} })
  })
})

describe("the user of a request", () => {
  class Room extends DgenServer.Service<Room>()("Room", {
    state: Schema.String,
    events: Schema.String,
    messages: {
      Say: DgenServer.call({ payload: { user: Schema.String, text: Schema.String } }),
      Leave: DgenServer.cast({ payload: { user: Schema.String } }),
      Kick: DgenServer.cast({ payload: { admin: Schema.String } })
    }
  }) {}
  const user = Effect.map(User, ({ id }) => id)
  const options = { messages: ["Say", "Leave"], views: { own: Schema.String }, events: Schema.String, tuid } as const
  const Rooms = HttpApi.make("api").add(
    DgenProxy.toHttpApiGroup("rooms", Room, { ...options, authorization: Auth, fromRequest: { user } }),
    DgenProxy.toHttpApiGroup("open", Room, { ...options, authorization: "public" })
  )

  test("the fields of fromRequest are absent from the clients' payloads", () => {
    const makeHttp = () => HttpApiClient.make(Rooms)
    const { rooms } = {} as Effect.Success<ReturnType<typeof makeHttp>>
    expect<Parameters<typeof rooms.Say>[0]["payload"]>().type.toBe<{ readonly text: string }>()
    expect(rooms.Leave).type.toBeCallableWith({ params: { tuid: 1 } })
    const makeRpc = () =>
      RpcClient.make(DgenProxy.toRpcGroup(Room, {
        ...options,
        authorization: RpcAuth,
        fromRequest: { user: ({ address }) => (expect(address).type.toBe<number>(), user) }
      }))
    const rpc = {} as Effect.Success<ReturnType<typeof makeRpc>>
    expect(rpc["Room.Say"]).type.toBeCallableWith({ tuid: 1, payload: { text: "" } })
    expect(rpc["Room.Say"]).type.not.toBeCallableWith({ tuid: 1, payload: { text: "", user: "ada" } })
    expect(rpc["Room.Leave"]).type.toBeCallableWith({ tuid: 1 })
  })
  test("fromRequest needs an exposed field, a value of its type and the middleware's services", () => {
    // @ts-expect-error no exposed message has this field
    DgenProxy.toRpcGroup(Room, { ...options, authorization: RpcAuth, fromRequest: { admin: user } })
    // @ts-expect-error is not assignable to type
    DgenProxy.toRpcGroup(Room, { ...options, authorization: RpcAuth, fromRequest: { user: Effect.succeed(1) } })
    // @ts-expect-error Type 'User' is not assignable to type 'never'
    DgenProxy.toHttpApiGroup("rooms", Room, { ...options, authorization: "public", fromRequest: { user } })
  })
  test("view and event functions can use only the middleware's services", () => {
    const functions = { views: { own: () => user }, events: () => user }
    expect(DgenProxyServer.layerHttpApi(Rooms, "rooms", Room, functions)).type.toBeAssignableTo<
      Layer.Layer<any, never, Tenant.Tenant | Auth>
    >()
    expect(DgenProxyServer.layerHttpApi).type.not.toBeCallableWith(Rooms, "open", Room, { views: functions.views })
    expect(DgenProxyServer.layerHttpApi).type.not.toBeCallableWith(Rooms, "open", Room, { events: functions.events })
  })
})

describe("proxy server layers", () => {
  test("a proxy server layer requires a tenant and the authorization middleware", () => {
    expect(DgenProxyServer.layerRpcHandlers(Counter)).type.toBeAssignableTo<Layer.Layer<any, never, Tenant.Tenant>>()
    expect(DgenProxyServer.layerHttpApi(Api, "open", Counter)).type.toBeAssignableTo<
      Layer.Layer<any, never, Tenant.Tenant>
    >()
    expect(DgenProxyServer.layerHttpApi(Api, "counters", Counter)).type.toBeAssignableTo<
      Layer.Layer<any, never, Tenant.Tenant | Auth>
    >()
    expect(DgenProxyServer.layerHttpApi(Api, "counters", Counter)).type.not.toBeAssignableTo<
      Layer.Layer<any, never, Tenant.Tenant>
    >()
    const rpcServer = RpcServer.layer(Rpcs).pipe(Layer.provide(DgenProxyServer.layerRpcHandlers(Counter)))
    expect(rpcServer).type.toBeAssignableTo<Layer.Layer<never, never, RpcServer.Protocol | Tenant.Tenant | RpcAuth>>()
    expect(rpcServer).type.not.toBeAssignableTo<Layer.Layer<never, never, RpcServer.Protocol | Tenant.Tenant>>()
  })
  test("layerHttpApi serves each group of an API and rejects an unknown group", () => {
    const served = HttpApiBuilder.layer(Api).pipe(
      Layer.provide(DgenProxyServer.layerHttpApi(Api, "open", Counter)),
      Layer.provide(DgenProxyServer.layerHttpApi(Api, "counters", Counter))
    )
    expect<Layer.Services<typeof served>>().type.not.toBe<any>()
    expect<HttpRouter.HttpRouter>().type.toBeAssignableTo<Layer.Services<typeof served>>()
    // @ts-expect-error is not assignable to parameter of type
    DgenProxyServer.layerHttpApi(Api, "counter", Counter)
  })
})
