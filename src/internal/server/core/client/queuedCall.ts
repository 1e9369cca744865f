/**
 * Sends a call through the server's queue, which works from any process, and waits for the reply. One transaction
 * writes the message and its waiting marker, the key that tells the consumer that the caller still wants a reply.
 *
 * A call is resent if an earlier call, its original, had the same idempotency key, tag and payload. It gets the
 * original's reply.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { BackendError } from "../../../../BackendError.ts"
import { committedId } from "../../../queue/ids.ts"
import type { ItemHeader } from "../../../queue/itemHeader.ts"
import * as Queue from "../../../queue/queue.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { QueueFull, ServerStopped } from "../../definition/errors/errors.ts"
import { type InvalidPayload, type PayloadTooLarge, type WouldDeadlock } from "../../definition/errors/errors.ts"
import type { ClientTarget } from "../../storage/layout/target.ts"
import { withdrawAfterDeadline } from "../deadLetters/expiredMessages.ts"
import { Occupancy } from "../instance/occupancy.ts"
import { detectDeadlock } from "../instance/reentrancy.ts"
import * as Replies from "../replies/replyCodec.ts"
import { markWaiting } from "../replies/replyDelivery.ts"
import { makeCallPrecheck } from "./enqueue.ts"
import { encodeMessage, getSendMetadata } from "./outgoingMessage.ts"
import { awaitOriginalReply, awaitReply, type PendingCall } from "./pendingCall.ts"
import { awaitDequeue, type Resent } from "./resent.ts"

type Reply = Effect.Effect<
  Uint8Array,
  BackendError | InvalidPayload | PayloadTooLarge | QueueFull | ServerStopped | WouldDeadlock
>

/** What happened to a call before it came to the queue. */
export interface InlineHistory {
  /**
   * Whether the call's handler may have run inline, in this process and without the queue. Such a call was accepted,
   * and is exempt from `maxQueueLength`.
   */
  readonly wasAttempted: boolean
  /** Describes the crash of the inline attempt. */
  readonly header?: ItemHeader
}

/** Delivers a new call through the queue, and returns its encoded reply. */
export const deliverQueued = (target: ClientTarget, call: PendingCall): Reply => {
  const send = enqueueAndAwaitReply(target, call, { wasAttempted: false })
  const { key } = call.checked
  if (key === undefined) return send
  // A resent call must not be rejected. The store cannot recognize it while its original is being handled inline, but
  // `Occupancy`, this process's count of the server's messages, knows the idempotency keys of such calls.
  const awaitOriginal = Occupancy.find(target.tenant, target)?.awaitOriginal(key)
  if (awaitOriginal === undefined) return send
  return Effect.catchTag(send, "QueueFull", () => {
    // The ticket is the call's place under the limits on calls in progress. It needs none to wait for its original.
    call.ticket?.release()
    return Effect.andThen(awaitOriginal, send)
  })
}

export const enqueueAndAwaitReply = (target: ClientTarget, call: PendingCall, history: InlineHistory): Reply => {
  const reply = Effect.matchEffect(enqueue(target, call, history), {
    onSuccess: (expiringId) => awaitQueuedReply(target, call, expiringId),
    onFailure: (error) => error._tag === "Resent" ? followOriginal(target, call, history, error) : Effect.fail(error)
  })
  const { key } = call.checked
  if (key === undefined) return reply
  return Effect.filterOrElse(reply, (bytes) => !Replies.isInProgress(bytes), () => awaitOriginalReply(target, key))
}

/** Returns the wall-clock time at which a call times out. */
const deadlineMillis = ({ caller, remainingMillis }: PendingCall): number => caller.millis + remainingMillis

/** Commits a call to the queue. Returns the id of its message if that can expire before the call times out. */
const enqueue = (target: ClientTarget, call: PendingCall, { header, wasAttempted }: InlineHistory) =>
  Effect.withFiber((fiber): Effect.Effect<string | undefined, Effect.Error<Reply> | Resent> => {
    const { keys, tenant } = target
    const { caller, checked } = call
    const deadlock = detectDeadlock(fiber, target, checked.message.tag)
    if (deadlock !== undefined) return Effect.fail(deadlock)
    const item = encodeMessage(target, call.id, checked, caller, getSendMetadata(target, fiber))
    if (Result.isFailure(item)) return Effect.fail(item.failure)

    const canExpire = (checked.expiresMillis ?? Infinity) < deadlineMillis(call)
    let expiringId: string | undefined
    const write = (tx: Attempt) => {
      markWaiting(tx, keys, caller)
      const itemKey = Queue.push(tx, keys, item.success, header)
      // Wakes the server's consumer or host. A host also learns until when a caller waits.
      keys.notify(tx, Math.ceil(deadlineMillis(call)))
      tx.onCommit.push(() => {
        if (canExpire) expiringId = committedId(tx, itemKey)
        // A slow commit can outlast the call, and then writes the waiting marker after the call has cleared it.
        const hasEnded = !tenant.pendingReplies.has(caller.instance, caller.id)
        if (hasEnded) tenant.cleanupQueue.add(keys.waitingKey(caller.millis, caller.instance, caller.id))
      })
    }
    // The waiting marker also stores the origin: the calling server, if this call blocks its queue.
    const bytes = item.success.length + (caller.origin?.length ?? 0)
    const precheck = makeCallPrecheck(target, checked, wasAttempted)
    return Effect.map(tenant.enqueueBatcher.enqueue(bytes, write, precheck), () => expiringId)
  })

const awaitQueuedReply = (target: ClientTarget, call: PendingCall, expiringId: string | undefined): Reply => {
  call.ticket?.onEnqueued()
  if (expiringId === undefined) return awaitReply(target, call)
  // The withdrawal of an expired message sends the reply, even if no consumer runs.
  const withdraw = withdrawAfterDeadline(target, expiringId, call.checked.expiresMillis!, deadlineMillis(call))
  return Effect.raceFirst(awaitReply(target, call), Effect.andThen(withdraw, Effect.never))
}

/** Returns the reply to the original of a resent call. If the original is still queued, tries again when it has left. */
const followOriginal = (target: ClientTarget, call: PendingCall, history: InlineHistory, original: Resent): Reply => {
  call.ticket?.release()
  if (original.reply !== undefined) return Effect.succeed(original.reply)
  // This call is in no queue, so `awaitReply` only notices that the tenant layer closes.
  const dequeued = Effect.raceFirst(awaitDequeue(target, call.checked.key!), awaitReply(target, call))
  return Effect.flatMap(dequeued, () => enqueueAndAwaitReply(target, call, history))
}
