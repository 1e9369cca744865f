/** One server per conversation. Its state is the transcript, which stays. Its events are batches of tokens, which expire. */
import { Clock, Effect, Exit, Schema } from "effect"
import { DgenServer, DgenWorkflow } from "effect-dgen"
import { DurableDeferred, Workflow } from "effect/workflow"
import { organisation } from "./organisation.ts"
import { ConversationId, ConversationState, Entry, publicMessages, Refused, Tokens } from "./protocol.ts"

export const Answer = Workflow.make("Answer", {
  payload: { tuid: ConversationId, questionId: Schema.String },
  error: Schema.Literals(["The token budget is used up.", "The model is unavailable."]),
  idempotencyKey: ({ questionId, tuid }) => [...tuid, questionId].join("/")
}).annotate(DgenWorkflow.Limits, { leaseTimeout: "3 seconds" })

export const Approval = (entryId: string) => DurableDeferred.make(`approval of ${entryId}`, { success: Schema.Boolean })

export class Conversation extends DgenServer.Service<Conversation>()("Conversation", {
  hosted: true,
  tuid: ConversationId,
  state: ConversationState,
  events: Tokens,
  eventRetention: "10 minutes",
  messages: {
    ...publicMessages,
    BeginDraft: DgenServer.call({ payload: Schema.String, success: Schema.Array(Entry), transactional: true }),
    /** Replies whether the payment is still approved. */
    BeginPayment: DgenServer.call({ payload: Schema.String, success: Schema.Boolean, transactional: true }),
    Save: DgenServer.call({ payload: Entry, transactional: true }),
    Ended: DgenServer.cast({ payload: DgenWorkflow.Ended(Answer) })
  }
}) {}

const readDraft = Effect.fnUntraced(function*(tuid: ConversationId, draftId: string | null) {
  const { items } = yield* Effect.orDie(Conversation.readEvents({ tuid, reverse: true, limit: 1_000 }))
  return items.toReversed().flatMap(({ event }) => event.draftId === draftId ? [event.text] : []).join("")
})

const setStatus = (entryId: string, status: NonNullable<Entry["payment"]>["status"]) => (entry: Entry): Entry =>
  entry.id === entryId ? { ...entry, payment: { ...entry.payment!, status } } : entry

const cancelPayment = (entry: Entry): Entry =>
  entry.payment?.status === "awaiting" || entry.payment?.status === "approved"
    ? { ...entry, payment: { ...entry.payment, status: "cancelled" } }
    : entry

const NOTICES = { Interrupted: "Stopped.", Removed: "Stopped by an operator.", Died: "Something went wrong." }

export const conversation = Conversation.behaviour({
  init: Effect.succeed({ transcript: [], executionId: null, draftId: null }),
  handlers: {
    Ask: Effect.fnUntraced(function*({ text }, state, { id, tuid }) {
      if (state.executionId !== null) return yield* new Refused({ message: "An answer is in progress." })
      if (state.transcript.length === 0) {
        yield* organisation.callTx(
          "Opened",
          { id: tuid[1], title: [...text].slice(0, 60).join("") },
          { tuid: [tuid[0]] }
        )
      }
      const onEnd = Conversation.continuation("Ended", { tuid })
      const { executionId } = yield* DgenWorkflow.startTx(Answer, { tuid, questionId: id }, { onEnd })
      const question: Entry = { id, role: "user", text }
      return DgenServer.reply(undefined, { ...state, executionId, transcript: [...state.transcript, question] })
    }),

    Decide: Effect.fnUntraced(function*({ approved, entryId }, state) {
      const payment = state.transcript.find(({ id }) => id === entryId)?.payment
      if (payment?.status !== "awaiting" || payment.deadline <= (yield* Clock.currentTimeMillis)) {
        return yield* new Refused({ message: "This payment no longer awaits a decision." })
      }
      const approval = Approval(entryId)
      const token = DurableDeferred.tokenFromExecutionId(approval, {
        workflow: Answer,
        executionId: state.executionId!
      })
      // The answer can have ended while its `Ended` message is still queued.
      const result = yield* DgenWorkflow.completeTx(approval, { token, exit: Exit.succeed(approved) })
      if (result !== "stored") return yield* new Refused({ message: "The answer has ended." })
      const transcript = state.transcript.map(setStatus(entryId, approved ? "approved" : "declined"))
      return DgenServer.reply(undefined, { ...state, transcript })
    }),

    // A payment in progress may end. Anything else, such as a request to the model, is cut off at once.
    Stop: Effect.fnUntraced(function*({ executionId }, state) {
      if (executionId !== state.executionId) return DgenServer.reply(undefined, state)
      const unsafe = state.transcript.at(-1)?.payment?.status !== "paying"
      yield* DgenWorkflow.interruptTx(Answer, executionId, { unsafe })
      return DgenServer.reply(undefined, { ...state, transcript: state.transcript.map(cancelPayment) })
    }),

    BeginDraft: (draftId, state) => DgenServer.reply(state.transcript, { ...state, draftId }),

    // The workflow receives an approval before a later stop, so only the transcript knows whether it still holds.
    BeginPayment: (entryId, state) =>
      state.transcript.find(({ id }) => id === entryId)?.payment?.status === "approved"
        ? DgenServer.reply(true, { ...state, transcript: state.transcript.map(setStatus(entryId, "paying")) })
        : DgenServer.reply(false, state),

    Save: (entry, state) => {
      const transcript = [...state.transcript.filter(({ id }) => id !== entry.id), entry]
      return DgenServer.reply(undefined, { ...state, transcript, draftId: null })
    },

    // This message arrives however the answer ends, so the conversation cannot stay busy.
    Ended: Effect.fnUntraced(function*({ id, outcome }, state, { tuid }) {
      if (id !== state.executionId) return DgenServer.noReply(state)
      const transcript = state.transcript.map(cancelPayment)
      if (outcome._tag !== "Succeeded") {
        const text = yield* readDraft(tuid, state.draftId)
        if (text !== "") transcript.push({ id: state.draftId!, role: "assistant", text })
        transcript.push({ id, role: "notice", text: outcome._tag === "Failed" ? outcome.error : NOTICES[outcome._tag] })
      }
      return DgenServer.noReply({ ...state, transcript, executionId: null, draftId: null })
    })
  }
})
