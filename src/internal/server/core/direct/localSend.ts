/**
 * Sends a message to a server whose handlers are in this process, and waits for the reply. Such a message need not go
 * through the stored queue, which takes two transactions. It can be _direct_, and run here in one:
 *
 * - An inline call runs only if the queue is empty, and is enqueued otherwise.
 * - An out-of-band message (priority or info) overtakes the queue.
 *
 * Concurrent transactions on one server would conflict, so a direct message goes to a `DirectBatcher`, which runs the
 * waiting messages together.
 *
 * 1. Inline calls and out-of-band messages run in fibers that the server's scope waits for. The caller only awaits the
 *    result, which is reported once per message. A caller that gives up therefore interrupts no handler.
 * 2. When the server stops, every waiting call fails. A reply that commits together with the stop takes precedence.
 */
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import { newIdentity } from "../../../base/encoding/identity.ts"
import { resumeInSlice } from "../../../base/scheduling/resumption.ts"
import type * as Envelopes from "../../../queue/envelope.ts"
import { guardOperation } from "../../../store/transaction/guards/operationGuard.ts"
import { INTERRUPTED_WAIT_MILLIS, observeWrites } from "../../../store/transaction/time/storeWaits.ts"
import { CallTimeout, type InvalidPayload, type PayloadTooLarge, ServerKilled } from "../../definition/errors/errors.ts"
import type { MessageKind } from "../../definition/model/model.ts"
import type { PriorityError } from "../../definition/types/api.ts"
import { serverIdentity } from "../../storage/layout/layout.ts"
import * as Clients from "../client/client.ts"
import { enqueueCasts } from "../client/enqueue.ts"
import {
  type CheckedMessage,
  checkMessage,
  currentSendMetadata,
  encodeMessage,
  roundTripPayload
} from "../client/outgoingMessage.ts"
import { awaitOriginalReply, awaitReply, type OutgoingCall, type PendingCall, runCall } from "../client/pendingCall.ts"
import { deliverQueued, enqueueAndAwaitReply } from "../client/queuedCall.ts"
import { inSendSpan } from "../client/sendSpan.ts"
import { failWithStop, onServerEnd } from "../consumer/shutdown.ts"
import { isEnded, type ServerInstance, stopKilled } from "../instance/instance.ts"
import * as Replies from "../replies/replyCodec.ts"
import type { DirectBatcher } from "./directBatch.ts"
import type { DirectMessage, MessageProgress } from "./directResult.ts"
import { inlineCallsOf } from "./inlineCalls.ts"
import { outOfBandMessagesOf } from "./outOfBandMessages.ts"

/** The routes of a call to a server that runs in this process. */
export type OwnerRoute = "queued" | "inline" | "priority"

/** Sends a call in the way that `api/route.ts` has chosen for it, and returns its decoded reply. */
export const sendOnRoute = (
  server: ServerInstance,
  route: OwnerRoute,
  call: OutgoingCall
): Effect.Effect<unknown, unknown> => {
  switch (route) {
    case "queued": {
      // A queued call fails as soon as the handle stops, whereas a direct call lets its running handler finish.
      const reply = runCall(server, call, (pending) => deliverQueued(server, pending), onServerEnd(server))
      return failIfEnded(server, detectKillOnTimeout(server, reply))
    }
    case "inline":
      return failIfEnded(server, sendDirect(inlineCallsOf(server), call))
    case "priority":
      return failIfEnded(server, detectKillOnTimeout(server, sendDirect(outOfBandMessagesOf(server), call)))
  }
}

/** Sends a call through a batcher, and returns its decoded reply. The batcher may decide to enqueue it after all. */
export const sendDirect = (batcher: DirectBatcher, call: OutgoingCall): Effect.Effect<unknown, unknown> =>
  runCall(batcher.server, call, (pending) => deliverDirect(batcher, pending))

type EncodedReply = Effect.Effect<Uint8Array, unknown>

/** Passes a call to a batcher, and waits for its reply wherever that comes from. */
const deliverDirect = (batcher: DirectBatcher, call: PendingCall): EncodedReply => {
  const { server } = batcher
  // `ticket` is the call's place under the limits on calls in progress, and `checked.key` its idempotency key.
  const { caller, checked, id, ticket } = call
  if (batcher.skipsAttempt(checked)) return batcher.awaitQueued(deliverQueued(server, call))

  const message = toDirectMessage(server, id, checked, caller)
  if (Result.isFailure(message)) return Effect.fail(message.failure)
  let reply = Effect.flatMap(batcher.send(message.success, ticket), (progress) => replyAfter(batcher, call, progress))
  if (checked.message.locks) reply = Effect.raceFirst(awaitEarlyReply(server, call), reply)
  // `occupancy` enforces `maxQueueLength`. It must know the key, so that a resent call waits and is not rejected.
  if (server.occupancy !== undefined) reply = server.occupancy.whileInProgress(checked.key, reply)
  return reply
}

/** Returns the reply to a call that the batcher is done with. It may have been handled, or still need the queue. */
const replyAfter = (batcher: DirectBatcher, call: PendingCall, progress: MessageProgress): EncodedReply => {
  const { server } = batcher
  switch (progress._tag) {
    case "Enqueue":
      return batcher.awaitQueued(enqueueAndAwaitReply(server, call, progress))
    case "ReplyPending":
      return batcher.cancelOnStop(awaitReply(server, call))
    case "Handled": {
      // "In progress" means that an earlier call with this idempotency key, the original, has no reply yet.
      const { key } = call.checked
      if (key === undefined || !Replies.isInProgress(progress.reply!)) return Effect.succeed(progress.reply!)
      return batcher.cancelOnStop(awaitOriginalReply(server, key))
    }
  }
}

/**
 * Waits for a reply that arrives while the call's locked handler still runs. An interim "in progress" reply is ignored,
 * because the queued route handles it by waiting for the original message's reply.
 */
const awaitEarlyReply = (server: ServerInstance, call: PendingCall): EncodedReply =>
  Effect.filterOrElse(awaitReply(server, call), (reply) => !Replies.isInProgress(reply), () => Effect.never)

/** Builds `priorityCast` or `info`, which handle a message out of band and return no reply. */
export const makeOneWayMethod =
  (server: ServerInstance, kind: MessageKind, operation: string) =>
  (
    tag: string,
    payload?: unknown
  ) => {
    const checked = Effect.fromResult(checkMessage(server, [kind], operation, tag, payload))
    const send = Effect.flatMap(checked, (message) => sendOneWay(server, message))
    return guardOperation(operation, resumeInSlice(failIfEnded(server, inSendSpan(send, server, operation, tag))))
  }

/** Sends an out-of-band message that has no reply. It is enqueued only if another host must handle it. */
const sendOneWay = Effect.fnUntraced(function*(server: ServerInstance, checked: CheckedMessage) {
  const id = newIdentity(server.tenant.backend)
  const message = yield* Effect.fromResult(toDirectMessage(server, id, checked, undefined))
  const progress = yield* outOfBandMessagesOf(server).send(message)
  if (progress._tag !== "Enqueue") return
  const bytes = yield* Effect.fromResult(
    encodeMessage(server, id, checked, undefined, yield* currentSendMetadata(server))
  )
  yield* enqueueCasts(server, [{ ...checked, bytes, payload: checked.data, tag: checked.message.tag }])
})

/** Builds the handler's input for a direct message. */
const toDirectMessage = (
  server: ServerInstance,
  id: string,
  checked: CheckedMessage,
  caller: Envelopes.Caller | undefined
): Result.Result<DirectMessage, InvalidPayload | PayloadTooLarge> =>
  Result.map(roundTripPayload(server, checked, caller), ({ data, message, packed, payload }) => {
    const { expiresMillis, key } = checked
    const input = { id, message, payload, caller, attempt: 1, trace: undefined, timer: undefined, key, expiresMillis }
    return { input, data, packed }
  })

/** Runs `effect`, or fails immediately if the server has stopped in this process. */
const failIfEnded = <A, E>(server: ServerInstance, effect: Effect.Effect<A, E>) =>
  Effect.suspend((): Effect.Effect<A, E | PriorityError> => isEnded(server) ? failWithStop(server) : effect)

/**
 * Checks whether the server still exists when a call times out. With `consume: false`, this process has no other way to
 * notice that the server was killed. The call is already over, so it waits only briefly, for a store that responds.
 */
const detectKillOnTimeout = (server: ServerInstance, effect: Effect.Effect<unknown, unknown>) => {
  if (server.options.consume) return effect
  return Effect.suspend(() => {
    const hasWritten = observeWrites(server.tenant.backend)
    return Effect.catchIf(
      effect,
      (error) => error instanceof CallTimeout && hasWritten(),
      (error) => explainTimeout(server, error)
    )
  })
}

const explainTimeout = Effect.fnUntraced(function*(server: ServerInstance, error: unknown) {
  const exists = yield* Effect.option(Effect.timeout(Clients.exists(server), INTERRUPTED_WAIT_MILLIS))
  if (Option.getOrElse(exists, () => true)) return yield* Effect.fail(error)
  stopKilled(server)
  return yield* new ServerKilled(serverIdentity(server))
})
