/** Type tests for event logs. */
import { Effect, type Layer, Schema, type Stream } from "effect"
import { type BackendError, DgenProxy, DgenProxyServer, DgenServer, type Transaction } from "effect-dgen"
import { HttpApi } from "effect/http-api"
import type { Rpc } from "effect/rpc"
import { describe, expect, test } from "tstyche"

const Said = Schema.Struct({ text: Schema.String })
type Said = typeof Said.Type

class Chat extends DgenServer.Service<Chat>()("Chat", {
  hosted: true,
  state: Schema.Int,
  messages: { Say: DgenServer.cast({ payload: Said }) },
  events: DgenServer.versions(Schema.String).to(Said, (text) => ({ text })),
  eventRetention: "30 days"
}) {}

class Audit extends DgenServer.Service<Audit>()("Audit", { state: Schema.Int, messages: {}, events: Schema.Int }) {}

class Plain extends DgenServer.Service<Plain>()("Plain", { state: Schema.Int, messages: {} }) {}

declare const chat: Effect.Success<ReturnType<typeof Chat.client>>

const tuid = ["ada"]

describe("an event log", () => {
  test("emitting takes an event of the latest version", () => {
    expect(chat.emit({ text: "a" })).type.toBe<Effect.Effect<void, DgenServer.EmitError>>()
    expect(chat.emit).type.not.toBeCallableWith("a")
    expect(Chat.emitTx).type.not.toBeCallableWith({ text: 1 }, { tuid })
    expect(Plain).type.not.toHaveProperty("emitTx")
  })

  test("only a hosted definition requires the tuid", () => {
    expect(Chat.emitTx).type.not.toBeCallableWith({ text: "a" })
    expect(Chat.readEvents).type.not.toBeCallableWith({ limit: 1 })
    expect(Audit.emitTx).type.toBeCallableWith(1)
    expect(Audit.readEvents).type.toBeCallableWith()
  })

  test("readers get typed entries", () => {
    expect(chat.events()).type.toBe<
      Stream.Stream<DgenServer.EventEntry<Said>, DgenServer.ReadEventsError | BackendError.BackendError>
    >()
    expect(Chat.readEvents({ tuid })).type.toBe<
      Effect.Effect<DgenServer.Page<DgenServer.EventEntry<Said>>, DgenServer.ReadEventsError, Transaction.Transaction>
    >()
  })

  test("a handler emits and reads events without handling errors", () => {
    expect(Chat.behaviour({
      init: Effect.succeed(0),
      handlers: {
        Say: Effect.fnUntraced(function*(said, _, { tuid }) {
          yield* Chat.emitSelfTx(said)
          return DgenServer.noReply((yield* Chat.readEvents({ tuid })).items.length)
        })
      }
    })).type.toBe<DgenServer.Behaviour<Chat, never>>()
  })
})

describe("an event log in the proxy", () => {
  const options = { tuid: { schema: Schema.String, toTuid: (id: string) => [id] }, authorization: "public" } as const
  const Api = HttpApi.make("api").add(
    DgenProxy.toHttpApiGroup("with", Chat, { ...options, events: Schema.Int }),
    DgenProxy.toHttpApiGroup("without", Chat, { ...options, messages: ["Say"] })
  )

  test("the function converts a stored event to the group's event, or hides it", () => {
    DgenProxyServer.layerHttpApi(Api, "with", Chat, {
      events: (event, { time }) => {
        expect(event).type.toBe<Said>()
        return event.text === "" ? undefined : time.epochMilliseconds
      }
    })
    expect(DgenProxyServer.layerHttpApi).type.not.toBeCallableWith(Api, "with", Chat, { events: () => "text" })
    expect(DgenProxyServer.layerHttpApi).type.not.toBeCallableWith(Api, "without", Chat, { events: () => 1 })
  })

  test("the RPC handler of the log is provided only with a function", () => {
    const withFunction = DgenProxyServer.layerRpcHandlers(Chat, { events: ({ text }) => text.length })
    const without = DgenProxyServer.layerRpcHandlers(Chat)
    expect<Rpc.Handler<"Chat.events">>().type.toBeAssignableTo<Layer.Success<typeof withFunction>>()
    expect<Rpc.Handler<"Chat.events">>().type.not.toBeAssignableTo<Layer.Success<typeof without>>()
  })
})
