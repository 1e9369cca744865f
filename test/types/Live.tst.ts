/** Type tests for `changes` and for the views of a proxy. */
import { type Effect, Layer, Schema, type Stream } from "effect"
import { type BackendError, DgenProxy, DgenProxyServer, DgenServer, type StateCodec } from "effect-dgen"
import { HttpApi, HttpApiClient } from "effect/http-api"
import { type Rpc, RpcClient, RpcServer } from "effect/rpc"
import { describe, expect, test } from "tstyche"

class Note extends DgenServer.Service<Note>()("Note", {
  hosted: true,
  state: Schema.Struct({ title: Schema.String }),
  messages: { Clear: DgenServer.cast() }
}) {}

type State = { readonly title: string }

const options = {
  views: { size: Schema.Int },
  tuid: { schema: Schema.Int, toTuid: (n: number) => [n] },
  authorization: "public"
} as const

class Api extends HttpApi.make("api").add(DgenProxy.toHttpApiGroup("notes", Note, options)) {}
class Rpcs extends DgenProxy.toRpcGroup(Note, options) {}

const makeApi = () => HttpApiClient.make(Api)
const makeRpcs = () => RpcClient.make(Rpcs)
declare const api: Effect.Success<ReturnType<typeof makeApi>>
declare const rpcs: Effect.Success<ReturnType<typeof makeRpcs>>

describe("changes", () => {
  test("clients and handles have a stream of the state that requires no services", () => {
    type Changes = Stream.Stream<State | undefined, StateCodec.StateError | BackendError.BackendError>
    expect<Effect.Success<ReturnType<typeof Note.client>>["changes"]>().type.toBe<Changes>()
    expect<Effect.Success<ReturnType<typeof Note.hosted>>["changes"]>().type.toBe<Changes>()
    expect<Note["Service"]["changes"]>().type.toBe<Changes>()
  })
})

describe("views", () => {
  test("an HTTP client has a read and a subscription for each view, and no message that is not listed", () => {
    const read = api.notes.size({ params: { tuid: 1 } })
    const subscription = api.notes.sizeChanges({ params: { tuid: 1 } })
    expect<Effect.Success<typeof read>>().type.toBe<number>()
    expect<DgenProxy.ServerNotFound>().type.toBeAssignableTo<Effect.Error<typeof read>>()
    expect<Stream.Success<Effect.Success<typeof subscription>>>().type.toBe<number | null>()
    expect<DgenProxy.TooManySubscriptions>().type.toBeAssignableTo<Effect.Error<typeof subscription>>()
    expect(api.notes).type.not.toHaveProperty("Clear")
  })
  test("an RPC client has a read and a stream for each view, and no message that is not listed", () => {
    const read = rpcs["Note.size"]({ tuid: 1 })
    const subscription = rpcs["Note.sizeChanges"]({ tuid: 1 })
    expect<Effect.Success<typeof read>>().type.toBe<number>()
    expect<Stream.Success<typeof subscription>>().type.toBe<number | null>()
    expect<DgenProxy.SubscriptionError>().type.toBeAssignableTo<Stream.Error<typeof subscription>>()
    expect(rpcs).type.not.toHaveProperty("Note.Clear")
  })
  test("a view function for HTTP receives the state and must return the view's type", () => {
    DgenProxyServer.layerHttpApi(Api, "notes", Note, {
      views: { size: (state) => (expect(state).type.toBe<State>(), state.title.length) }
    })
    expect(DgenProxyServer.layerHttpApi).type.not.toBeCallableWith(Api, "notes", Note, { views: { size: () => "one" } })
    expect(DgenProxyServer.layerHttpApi).type.not.toBeCallableWith(Api, "notes", Note, { views: {} })
  })
  test("an RPC server requires a function for each view", () => {
    const complete = Layer.provide(
      RpcServer.layer(Rpcs),
      DgenProxyServer.layerRpcHandlers(Note, {
        views: { size: (state) => (expect(state).type.toBe<State>(), state.title.length) }
      })
    )
    const incomplete = Layer.provide(RpcServer.layer(Rpcs), DgenProxyServer.layerRpcHandlers(Note))
    expect<Extract<Layer.Services<typeof complete>, Rpc.Handler<any>>>().type.toBe<never>()
    expect<Rpc.Handler<"Note.size">>().type.toBeAssignableTo<Layer.Services<typeof incomplete>>()
  })
})
