/**
 * Applies one message of a batch (`apply.ts`): runs its handler, collects its actions and answers its caller. The new state
 * stays in memory until `finish.ts` writes it, and nothing takes effect before the transaction commits.
 *
 * A `direct` message has skipped the queue: it is an inline call, a priority message or an info message.
 */
import * as Effect from "effect/Effect"
import { IdentitySource } from "../../../base/encoding/identity.ts"
import { NO_ACTIONS, prepareActions } from "../actions/prepare.ts"
import * as Replies from "../client/replyCodec.ts"
import { getInlineReply, registerInlineCall } from "../client/replyDelivery.ts"
import type { HandlerCrash } from "../handlers/invoke.ts"
import { encodeResultReply, handle } from "../handlers/invoke.ts"
import { updateIdempotencyRecord } from "../steps/deduplicate.ts"
import { tryDrop } from "../steps/drop.ts"
import { checkHostLimit } from "../steps/hostLimits.ts"
import { updateIndexes } from "../steps/indexes.ts"
import { AlreadyLockedCrash, recallCrash } from "./failures.ts"
import type { AppliedMessage, Batch, Delivery } from "./model.ts"
import { sendOrDefer } from "./reply.ts"

/** Applies a message in its sender's context, if it has one, so that its logs and spans belong to the sender. */
export const applyInContext = (batch: Batch, delivery: Delivery, state: unknown) => {
  const { context, input, lockCount = 0 } = delivery
  // A handler commits each time that it takes the lock, whereas the outcome of the locked handler commits only once.
  batch.tx.identities = new IdentitySource(input.id, batch.source.kind === "lock" ? "release" : lockCount)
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
  const { caller, key, message } = input
  if (source.kind === "direct") registerInlineCall(tx, caller)
  // A duplicate, an expired message and the message of a cancelled timer never reach their handler.
  const dropped = yield* tryDrop(batch, delivery, state)
  if (dropped !== undefined) return dropped
  const earlierCrash = recallCrash(batch, input)
  if (earlierCrash !== undefined) return yield* Effect.fail(earlierCrash)

  const isOfQueue = source.kind === "queue" || delivery.toEnvelope !== undefined
  const result = yield* delivery.run === undefined
    ? handle(server, invoker, input, state, isOfQueue)
    : delivery.run(invoker, state)
  // A priority or info message runs while another message holds the lock, but must not take that lock away.
  const isLockedByOther = loaded.header.lock !== undefined && source.kind !== "lock"
  if (isLockedByOther && (result.locks || result.terminates)) {
    return yield* Effect.fail(new AlreadyLockedCrash(message.tag))
  }
  // If the new state violates a unique index, an error reply replaces the result.
  const handled = yield* updateIndexes(batch, input, state, result)
  const actions = handled.actions.length === 0 ? NO_ACTIONS : yield* prepareActions(server, tx, message.tag, handled)
  const limitCrash = checkHostLimit(batch, message.tag, handled, actions)
  if (limitCrash !== undefined) return yield* Effect.fail(limitCrash)

  let reply = encodeResultReply(message, handled)
  // The handler may have answered its own call with `replyTo`. As in the queue, that reply wins unless it was rolled back.
  const isRolledBack = handled.outcome === "error" || handled.outcome === "rejected"
  if (source.kind === "direct" && !isRolledBack) reply = getInlineReply(tx) ?? reply
  if (key !== undefined) yield* updateIdempotencyRecord(server, tx, input, handled, reply)
  if (caller !== undefined) {
    // A server that terminates cannot send a deferred reply.
    if (handled.terminates === true) reply ??= Replies.killed
    // The source of a direct message passes its reply on.
    if (source.kind !== "direct" || reply === undefined) yield* sendOrDefer(batch, message, caller, handled, reply)
  }
  const outcome = handled.crashCause === undefined ? handled.outcome : "crash"
  return { delivery, handled, outcome, reply, actions, state: handled.state }
})
