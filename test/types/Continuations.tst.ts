/** Type tests for the continuations of jobs and durable actions. */
import { Effect, Schema } from "effect"
import { DgenServer, Jobs, Protocol, type Tuple } from "effect-dgen"
import { describe, expect, it } from "tstyche"

const LlmData = Schema.Struct({ prompt: Schema.String })
const Llm = Jobs.make("llm", { data: LlmData })
const Mail = Jobs.make("mail", { data: Schema.Struct({ to: Schema.String }) })

const messages = {
  Ask: DgenServer.cast({ payload: { prompt: Schema.String } }),
  Generated: DgenServer.cast({ payload: Jobs.Ended(LlmData) }),
  Called: DgenServer.call({ payload: Jobs.Ended(LlmData) }),
  ToolEnded: DgenServer.cast({ payload: DgenServer.ActionEnded(Schema.String) }),
  Stop: DgenServer.cast()
}

class Chat extends DgenServer.Service<Chat>()("Chat", {
  hosted: true,
  state: Schema.Int,
  messages,
  actions: {
    RunTool: DgenServer.durable({ payload: LlmData, success: Schema.String, maxAttempts: 3, onEnd: "ToolEnded" })
  }
}) {}

const tuid = ["ada"]

describe("continuations of jobs", () => {
  it("a handler adds a job with a continuation, and receives its typed outcome", () => {
    Chat.behaviour({
      init: Effect.succeed(0),
      handlers: {
        Ask: Effect.fnUntraced(function*(data, state, { id, tuid }) {
          yield* Llm.add(id, data, { onEnd: Chat.continuation("Generated", { tuid }) })
          return DgenServer.noReply(state, [Chat.action("RunTool", data)])
        }),
        Generated: ({ id, outcome }, state) => {
          expect(id).type.toBe<Tuple.Element>()
          expect(outcome._tag).type.toBe<"Finished" | "Dead" | "Cancelled" | "Removed">()
          if (outcome._tag === "Finished") expect(outcome.data).type.toBe<{ readonly prompt: string }>()
          return DgenServer.noReply(state)
        },
        Called: (_, state) => DgenServer.reply(undefined, state),
        ToolEnded: (end, state) => {
          expect(end).type.toBe<DgenServer.ActionEnd<string>>()
          return DgenServer.noReply(state)
        },
        Stop: (_, state) => DgenServer.noReply(state)
      }
    })
  })

  it("a continuation must accept the job's data", () => {
    const onEnd = Chat.continuation("Generated", { tuid })
    expect(Llm.resubmit).type.toBeCallableWith("id", { onEnd })
    // @ts-expect-error Property 'prompt' is missing
    Mail.add("id", { to: "ada" }, { onEnd })
    // @ts-expect-error Property 'prompt' is missing
    Mail.resubmit("id", { onEnd })
  })

  it("a continuation needs a cast whose payload is Jobs.Ended, and the tuid of a hosted server", () => {
    for (const tag of [] as Array<Parameters<typeof Chat.continuation>[0]>) expect(tag).type.toBe<"Generated">()
    // @ts-expect-error Argument of type '"Called"' is not assignable to parameter of type '"Generated"'
    Chat.continuation("Called", { tuid })
    // @ts-expect-error Expected 2 arguments, but got 1
    Chat.continuation("Generated")
  })
})

describe("continuations of durable actions", () => {
  it("the handler must return the action's success", () => {
    Chat.layerActions({ RunTool: ({ prompt }) => Effect.succeed(prompt) })
    // @ts-expect-error Type 'number' is not assignable to type 'string'
    Chat.layerActions({ RunTool: () => Effect.succeed(1) })
    // @ts-expect-error Type 'void' is not assignable to type 'string'
    Chat.layerActions({ RunTool: () => Effect.void })
  })

  it("onEnd must name a cast that accepts the action's end", () => {
    const define = DgenServer.Service<Chat>()
    const state = Schema.Int
    const { durable } = DgenServer
    // @ts-expect-error onEnd must name a cast whose payload is DgenServer.ActionEnded of this action's success
    define("Chat", { state, messages, actions: { Run: durable({ success: Schema.Int, onEnd: "ToolEnded" }) } })
    // @ts-expect-error onEnd must name a cast
    define("Chat", { state, messages, actions: { Run: durable({ onEnd: "ToolEnded" }) } })
    // @ts-expect-error onEnd must name a cast
    define("Chat", { state, messages, actions: { Run: durable({ success: Schema.String, onEnd: "Missing" }) } })
    // @ts-expect-error onEnd must name a cast
    define("Chat", { state, messages, actions: { Run: durable({ onEnd: "Stop" }) } })
    const protocol = Protocol.make("Chat", { messages })
    define(protocol, { state, actions: { Run: durable({ success: Schema.String, onEnd: "ToolEnded" }) } })
    // @ts-expect-error onEnd must name a cast
    define(protocol, { state, actions: { Run: durable({ success: Schema.String, onEnd: "Generated" }) } })
  })
})
