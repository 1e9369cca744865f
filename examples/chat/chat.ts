/** One server per conversation. Its tuid is `[user, conversation]`, and its event log is the transcript. */
import { Clock, Effect, Schema } from "effect"
import { DgenServer, Jobs } from "effect-dgen"
import { budget, OutOfBudget } from "./budget.ts"

export const MAX_TOKENS = 100

export const ChatEvent = Schema.Struct({
  kind: Schema.Literals(["user", "token", "notice"]),
  text: Schema.String
})

/** One run of the model. `sent` counts the tokens that are in the event log, and `tool` is a requested tool call. */
const Generation = Schema.Struct({
  tuid: Schema.Array(Schema.String),
  prompt: Schema.String,
  sent: Schema.Int,
  tool: Schema.optional(Schema.String)
})

export const Llm = Jobs.make("llm", { data: Generation, leaseTimeout: "2 seconds", maxAttempts: 10 })

export const Status = Schema.Struct({
  phase: Schema.Literals(["idle", "generating", "awaitingApproval", "runningTool"]),
  tool: Schema.optional(Schema.String),
  since: Schema.optional(Schema.Number)
})

export class WrongPhase extends Schema.TaggedError<WrongPhase>()("WrongPhase", { phase: Schema.String }) {}

export class Chat extends DgenServer.Service<Chat>()("Chat", {
  hosted: true,
  state: Status,
  events: ChatEvent,
  indexes: { approvals: DgenServer.index(({ phase, since }) => phase === "awaitingApproval" ? [[since!]] : []) },
  messages: {
    Say: DgenServer.call({ payload: { text: Schema.String }, error: Schema.Union([WrongPhase, OutOfBudget]) }),
    Generated: DgenServer.cast({ payload: Jobs.Ended(Generation) }),
    Decide: DgenServer.call({ payload: { approved: Schema.Boolean }, error: WrongPhase }),
    ToolEnded: DgenServer.cast({ payload: DgenServer.ActionEnded(Schema.String) })
  },
  actions: {
    RunTool: DgenServer.durable({ payload: Schema.String, success: Schema.String, maxAttempts: 3, onEnd: "ToolEnded" })
  }
}) {}

const notice = (text: string) => Chat.emitSelfTx({ kind: "notice", text })

export const chat = Chat.behaviour({
  init: Effect.succeed({ phase: "idle" }),
  handlers: {
    // The reservation, the event, the job and the new phase are one commit.
    Say: Effect.fnUntraced(function*({ text }, { phase }, { id, tuid }) {
      if (phase !== "idle") return yield* new WrongPhase({ phase })
      yield* budget.callTx("Reserve", { tokens: MAX_TOKENS }, { tuid: tuid.slice(0, 1) })
      yield* Chat.emitSelfTx({ kind: "user", text })
      const generation = { tuid: tuid.map(String), prompt: text, sent: 0 }
      yield* Llm.add([...tuid, id], generation, { onEnd: Chat.continuation("Generated", { tuid }) })
      return DgenServer.reply(undefined, { phase: "generating" })
    }),
    // This message arrives exactly once, however the job ends, so the reservation cannot leak.
    Generated: Effect.fnUntraced(function*({ outcome }, _, { tuid }) {
      const result = outcome._tag === "Finished" ? outcome.data : undefined
      yield* budget.callTx("Settle", { tokens: MAX_TOKENS, spent: result?.sent ?? 0 }, { tuid: tuid.slice(0, 1) })
      if (result === undefined) yield* notice("The model failed. You were not charged.")
      if (result?.tool === undefined) return DgenServer.noReply({ phase: "idle" })
      return DgenServer.noReply({ phase: "awaitingApproval", tool: result.tool, since: yield* Clock.currentTimeMillis })
    }),
    Decide: Effect.fnUntraced(function*({ approved }, { phase, tool }) {
      if (phase !== "awaitingApproval") return yield* new WrongPhase({ phase })
      if (approved) return DgenServer.reply(undefined, { phase: "runningTool" }, [Chat.action("RunTool", tool!)])
      yield* notice(`Rejected: ${tool}`)
      return DgenServer.reply(undefined, { phase: "idle" })
    }),
    ToolEnded: Effect.fnUntraced(function*({ outcome }) {
      yield* notice(outcome._tag === "Succeeded" ? outcome.value : "The tool failed.")
      return DgenServer.noReply({ phase: "idle" })
    })
  }
})
