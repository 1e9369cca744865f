/** Type tests for clients that only send messages. */
import { type Effect, Schema } from "effect"
import { DgenClient, DgenServer, Protocol } from "effect-dgen"
import type { DgenPromise } from "effect-dgen/promise"
import { describe, expect, it } from "tstyche"

const options = {
  hosted: true,
  tuid: Schema.Tuple([Schema.Int]),
  state: DgenServer.versions(Schema.Int),
  events: Schema.String,
  actions: { Mail: DgenServer.durable({ payload: Schema.String }) },
  indexes: { byCount: DgenServer.index((count: number) => [[count]]) },
  messages: { Add: Protocol.call({ payload: Schema.Int, success: Schema.String }), Reset: Protocol.cast() }
} as const

class Counter extends DgenServer.Service<Counter>()("Counter", options) {}
const Sender = DgenClient.make("Counter", options)

declare const full: Effect.Success<ReturnType<typeof Counter.client>>
declare const client: Effect.Success<ReturnType<typeof Sender.client>>
declare const promised: DgenPromise.ServerClient<typeof Sender>

describe("DgenClient.make", () => {
  it("a client has the call and casts of the server's client, and nothing else", () => {
    expect(client.call("Add", 1)).type.toBe(full.call("Add", 1))
    expect(client.call).type.not.toBeCallableWith("Add", "1")
    expect(client.cast).type.not.toBeCallableWith("Add", 1)
    expect<keyof typeof client>().type.toBe<"call" | "cast" | "castAll">()
  })

  it("the address has the type of the tuid, and only a definition that is not hosted can omit it", () => {
    expect(Sender.client).type.toBeCallableWith({ tuid: [1] })
    expect(Sender.client).type.not.toBeCallableWith({ tuid: ["1"] })
    expect(Sender.client).type.not.toBeCallableWith()
    const protocol = Protocol.make("Single", { messages: options.messages })
    expect(DgenClient.make(protocol, { state: Schema.Int }).client).type.toBeCallableWith()
    expect(DgenClient.make(protocol, { state: Schema.Int, hosted: true }).client).type.not.toBeCallableWith()
  })

  it("a client with promises has the same members", () => {
    expect(promised.call("Add", 1)).type.toBe<Promise<string>>()
    expect<keyof typeof promised>().type.toBe<"call" | "cast" | "castAll">()
  })
})
