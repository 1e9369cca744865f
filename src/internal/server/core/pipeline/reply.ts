/**
 * Answers a call in the transaction of its handler, so that the reply and the new state commit together.
 *
 * A queued call gets its reply only if it has a waiting marker, the stored key that says that its caller still waits. A
 * `direct` call has bypassed the queue and needs none, because its `MessageSource` passes the reply on. It gets one
 * here only if its reply comes later.
 */
import * as Effect from "effect/Effect"
import type { Caller } from "../../../queue/envelope.ts"
import type { Message } from "../../definition/model.ts"
import { markDeferred, markDirectCallDeferred, markWaiting, replyIfWaiting } from "../client/replyDelivery.ts"
import type { HandlerResult } from "../handlers/invoke.ts"
import type { Batch } from "./model.ts"

/** Sends a call's reply, or records that its caller waits for a deferred reply or for the locked handler. */
export const sendOrDefer = (
  batch: Batch,
  message: Message,
  caller: Caller,
  { locks }: HandlerResult,
  reply: Uint8Array | undefined
): Effect.Effect<void> => {
  const { server: { keys }, source, tx } = batch
  if (source.kind === "direct") {
    if (!locks) return markDirectCallDeferred(tx, keys, caller)
    markWaiting(tx, keys, caller)
    return Effect.void
  }
  if (locks) return Effect.void
  return reply === undefined ? markDeferred(tx, keys, caller) : sendReply(batch, message, caller, reply)
}

/**
 * Sends a reply if its caller still waits.
 *
 * A caller who times out must not abort a batch with other messages, whose callers would then time out too. Such a
 * batch therefore reads the waiting marker without a conflict. That is safe, because only the transaction that dequeues
 * a call can reply to it, unless the call has locked the server before.
 */
export const sendReply = ({ server, source, tx }: Batch, message: Message, caller: Caller, reply: Uint8Array) => {
  const snapshot = (source.queuedCount ?? 0) > 1 && !message.locks
  return replyIfWaiting(server.keys, tx, caller, reply, snapshot)
}
