/** The agent's loop, as a workflow: ask the model, have its tool call approved, run the tool, and ask again. */
import { Clock, Console, Effect, Option, Schedule, Schema, Stream } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { LanguageModel, type Response } from "effect/ai"
import { Activity, DurableDeferred } from "effect/workflow"
import { Answer, Approval, Conversation, conversation } from "./conversation.ts"
import { organisation } from "./organisation.ts"
import { type ConversationId, type Entry, Transfer } from "./protocol.ts"
import { pay, toolkit, toPrompt } from "./tools.ts"

const APPROVAL_MILLIS = 120_000
const [OUT_OF_BUDGET, UNAVAILABLE] = Answer.errorSchema.literals

/** A provider reports its count only at the end, which a stopped answer never reaches. So the budget uses an estimate. */
const spend = ([id]: ConversationId, text: string) =>
  organisation.callTx("Spend", Math.ceil(text.length / 4), { tuid: [id] })

/** One request to the model. After a crash it runs again with a new draft, because the model will say something else. */
const streamReply = Effect.fnUntraced(function*(tuid: ConversationId) {
  const draftId = crypto.randomUUID()
  const prompt = yield* Tenant.transact(Effect.gen(function*() {
    yield* DgenWorkflow.checkLeaseTx
    const prompt = toPrompt(yield* conversation.callTx("BeginDraft", draftId, { tuid }))
    return (yield* spend(tuid, JSON.stringify(prompt))) > 0 ? prompt : yield* Effect.fail(OUT_OF_BUDGET)
  }))
  yield* Console.log(`process ${process.pid} is answering`)

  const publish = (text: string) =>
    Tenant.transact(Effect.gen(function*() {
      yield* DgenWorkflow.checkLeaseTx
      yield* Conversation.emitTx({ draftId, text }, { tuid })
      return yield* spend(tuid, text)
    })).pipe(Effect.filterOrFail((tokensLeft) => tokensLeft > 0, () => OUT_OF_BUDGET))

  const parts = yield* LanguageModel.streamText({ prompt, toolkit, disableToolCallResolution: true }).pipe(
    Stream.groupedWithin(500, "200 millis"),
    Stream.tap((batch) => publish(textOf(batch))),
    Stream.flattenIterable,
    Stream.runCollect
  )
  const call = parts.find((part) => part.type === "tool-call")
  const transfer = call && (yield* Schema.decodeUnknownEffect(Transfer)(call.params))
  return { id: draftId, text: textOf(parts), transfer }
})

const textOf = (parts: ReadonlyArray<Response.AnyPart>) =>
  parts.map((part) => part.type === "text-delta" ? part.delta : "").join("")

const askModel = (tuid: ConversationId, round: number) =>
  Activity.make({
    name: `ask the model ${round}`,
    success: Schema.Struct({ id: Schema.String, text: Schema.String, transfer: Schema.optional(Transfer) }),
    error: Answer.errorSchema,
    execute: streamReply(tuid).pipe(
      Effect.timeout("2 minutes"),
      Effect.tapErrorTag("AiError", ({ message }) => Effect.logWarning(message)),
      Effect.mapError((error) => error === OUT_OF_BUDGET ? error : UNAVAILABLE)
    )
  }).pipe(
    Activity.retry({ schedule: Schedule.exponential("1 second"), times: 3, while: (error) => error === UNAVAILABLE })
  )

const save = (tuid: ConversationId, name: string, entry: Entry) =>
  DgenWorkflow.activityTx({ name, execute: conversation.callTx("Save", entry, { tuid }) })

export const AnswerWorker = Answer.toLayer(Effect.fnUntraced(function*({ tuid }) {
  for (let round = 1;; round++) {
    const { id, text, transfer } = yield* askModel(tuid, round)
    const reply: Entry = { id, role: "assistant", text }
    if (transfer === undefined) return yield* save(tuid, "save the reply", reply)

    const proposedMillis = yield* Clock.currentTimeMillis
    const deadline = proposedMillis + APPROVAL_MILLIS
    const mark = (status: NonNullable<Entry["payment"]>["status"]) =>
      save(tuid, `mark ${round} as ${status}`, { ...reply, payment: { transfer, deadline, status } })
    yield* mark("awaiting")

    const approved = yield* Effect.timeoutOption(DurableDeferred.await(Approval(id)), APPROVAL_MILLIS)
    if (Option.isNone(approved)) return yield* mark("expired")
    const begin = DgenWorkflow.activityTx({
      name: `begin payment ${round}`,
      success: Schema.Boolean,
      execute: conversation.callTx("BeginPayment", id, { tuid })
    })
    // A payment that has begun is completed and recorded, even if the user stops the answer.
    const payment = Effect.uninterruptible(
      Effect.when(Effect.flatMap(pay(`pay ${round}`, transfer, proposedMillis), mark), begin)
    )
    if (approved.value) yield* payment
  }
}))
