/**
 * Applies one message of a batch (`apply.ts`): runs its handler, collects its actions and answers its caller. Queued
 * messages, `callTx`, the outcomes of locked handlers and `direct` messages (which skip the queue) all pass through
 * here, so the same checks apply to each. `source.kind` says which of these a batch has.
 *
 * A `Delivery` is the decoded message, `input`, with what its source adds. The new state stays in memory until
 * `finish.ts` writes it, and nothing takes effect before the transaction commits.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { IdentitySource } from "../../../base/encoding/identity.ts"
import { forgetCountedTypes } from "../../../jobs/operations/countedTypes.ts"
import { NO_ACTIONS, prepareActions } from "../actions/prepare.ts"
import type { HandlerCrash } from "../handlers/invoke.ts"
import { encodeResultReply, handle } from "../handlers/invoke.ts"
import * as Replies from "../replies/replyCodec.ts"
import { getInlineReply, registerInlineCall } from "../replies/replyDelivery.ts"
import { updateIdempotencyRecord } from "./deduplicate.ts"
import { tryDrop } from "./drop.ts"
import { AlreadyLockedCrash, recallCrash } from "./failures.ts"
import { checkHostLimit } from "./hostLimits.ts"
import { updateIndexes } from "./indexes.ts"
import { rejectReply } from "./invalidReply.ts"
import type { AppliedMessage, Batch, Delivery } from "./model.ts"
import { sendOrDefer } from "./reply.ts"

/** Applies a message in its sender's context, if it has one, so that its logs and spans belong to the sender. */
export const applyInContext = (batch: Batch, delivery: Delivery, state: unknown) => {
  const { context, input, lockCount = 0 } = delivery
  // Gives ids to the work that the handler creates, such as jobs. A message that takes the lock again runs and commits
  // its handler again, so the ids depend on `lockCount`. The outcome of its locked handler commits only once.
  batch.tx.identities = new IdentitySource(input.id, batch.source.kind === "lock" ? "release" : lockCount)
  if (batch.source.kind !== "transaction") forgetCountedTypes(batch.tx)
  batch.invoker.beginMessage(input.attempt, context)
  return context === undefined || !batch.invoker.isTraced
    ? applyMessage(batch, delivery, state)
    : Effect.setContext(Effect.suspend(() => applyMessage(batch, delivery, state)), context)
}

const applyMessage = Effect.fnUntracedEager(function*(
  batch: Batch,
  delivery: Delivery,
  state: unknown
): Effect.fn.Return<AppliedMessage, HandlerCrash> {
  const { loaded, invoker, server, source, tx } = batch
  const { input } = delivery
  const { caller, key: idempotencyKey, message } = input
  if (source.kind === "direct") registerInlineCall(tx, caller)
  // A duplicate, an expired message and the message of a cancelled timer never reach their handler.
  const dropped = yield* tryDrop(batch, delivery, state)
  if (dropped !== undefined) return dropped
  // A message does not run again if its handler was found impure, or its state was too slow to encode.
  const earlierCrash = recallCrash(batch, input)
  if (earlierCrash !== undefined) return yield* Effect.fail(earlierCrash)

  // For tracing, an inline call counts as a queued message. No other direct message has `toEnvelope`.
  const isTracedAsQueued = source.kind === "queue" || delivery.toEnvelope !== undefined
  const { writeCount } = tx
  // `run` replaces the handler when the message delivers the outcome of its locked handler.
  const returned = yield* delivery.run === undefined
    ? handle(server, invoker, input, state, isTracedAsQueued)
    : delivery.run(invoker, state)
  // A priority or info message runs while another message holds the lock, but must not take that lock away.
  const isLockedByOther = loaded.header.lock !== undefined && source.kind !== "lock"
  if (isLockedByOther && (returned.locks || returned.terminates)) {
    return yield* Effect.fail(new AlreadyLockedCrash(message.tag))
  }
  const encoded = returned.reply && Replies.encode(message, returned.reply)
  const result = encoded?.problem === undefined
    ? returned
    : Result.getOrThrow(rejectReply(batch, input, { state, writeCount }, returned, encoded))
  // If the new state violates a unique index, an error reply replaces the result.
  const handled = yield* updateIndexes(batch, input, state, result)
  const actions = handled.actions.length === 0 ? NO_ACTIONS : yield* prepareActions(server, tx, message.tag, handled)
  const limitCrash = checkHostLimit(batch, message.tag, handled, actions)
  if (limitCrash !== undefined) return yield* Effect.fail(limitCrash)

  let reply = encoded !== undefined && handled === returned ? encoded.bytes : encodeResultReply(message, handled)
  // The handler may have answered its own call with `replyTo`. As in the queue, that reply wins unless it was rolled back.
  const isRolledBack = handled.outcome === "error" || handled.outcome === "rejected"
  if (source.kind === "direct" && !isRolledBack) reply = getInlineReply(tx) ?? reply
  if (idempotencyKey !== undefined) yield* updateIdempotencyRecord(batch, delivery, handled, reply)
  if (caller !== undefined) {
    // A server that terminates cannot send a deferred reply.
    if (handled.terminates === true) reply ??= Replies.killed
    // A direct message's reply is returned to its sender in memory. `undefined` means that the handler replies later.
    if (source.kind !== "direct" || reply === undefined) yield* sendOrDefer(batch, message, caller, handled, reply)
  }
  const outcome = handled.crashCause === undefined ? handled.outcome : "crash"
  return { delivery, handled, outcome, reply, actions, state: handled.state }
})
