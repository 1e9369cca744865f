/**
 * The handle through which the application sends messages to a server that runs in this process.
 *
 * 1. Inline calls and out-of-band messages run in fibers that the server's scope waits for. The caller only awaits the
 *    result, which is reported once per message.
 * 2. When the handle stops, every waiting call fails. A reply that commits together with the stop takes precedence.
 * 3. A guest's call is like that of a client: it needs only the tenant layer, and does not fail when the guest stops.
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import { formatValue } from "../../base/diagnostics/formatValue.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { isResolved } from "../../base/runtime/eager.ts"
import type * as Envelopes from "../../queue/envelope.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { forbidInHandler } from "../../store/transaction/handlerGuard.ts"
import { INTERRUPTED_WAIT_MILLIS, observeWrites } from "../../store/transaction/storeWaits.ts"
import { eitherSignal, withCancellation } from "../client/cancellation.ts"
import * as Clients from "../client/client.ts"
import {
  type CheckedMessage,
  checkMessage,
  currentSendMetadata,
  encodeMessage,
  enqueueCasts,
  roundTripPayload
} from "../client/enqueue.ts"
import type { OutgoingCall } from "../client/localCallers.ts"
import * as Replies from "../client/replyCodec.ts"
import { inSendSpan } from "../client/sendSpan.ts"
import type { PriorityError } from "../definition/api.ts"
import type * as Erased from "../definition/erased.ts"
import { CallTimeout, type InvalidPayload, type PayloadTooLarge, ServerKilled } from "../definition/errors.ts"
import type { MessageKind } from "../definition/model.ts"
import { isEnded, type ServerInstance, stopKilled } from "../dispatch/instance.ts"
import { makeEventClient } from "../events/client.ts"
import { kill } from "../lifecycle/kill.ts"
import { serverIdentity } from "../storage/layout.ts"
import { makeTimerClient } from "../timers/client.ts"
import { countAsQueued, type DirectKind, sendDirect, skipsInline } from "./directBatch.ts"
import type { DirectMessage, MessageProgress } from "./directResult.ts"
import { cancelOnEnd, failWithStop, onServerEnd, shutDown } from "./shutdown.ts"

const messageIds = memoize((tenant: TenantRuntime) => ({ prefix: Bytes.toHex(tenant.instance), next: 0 }))

/** Returns the id of a direct message: the id of the tenant layer, followed by a sequence number. */
const nextMessageId = (tenant: TenantRuntime): string => {
  const ids = messageIds(tenant)
  return ids.prefix + (ids.next++).toString(16)
}

/** Builds the handler's input for a direct message. */
const toDirectMessage = (
  server: ServerInstance,
  checked: CheckedMessage,
  caller: Envelopes.Caller | undefined
): Effect.Effect<DirectMessage, InvalidPayload | PayloadTooLarge> =>
  Effect.fromResult(Result.map(roundTripPayload(server, checked, caller), ({ data, payload }) => {
    const { expiresMillis, key, message } = checked
    const id = nextMessageId(server.tenant)
    const input = { id, message, payload, caller, attempt: 1, trace: undefined, timer: undefined, key, expiresMillis }
    return { input, data }
  }))

/** Runs `effect`, or fails immediately if the handle has stopped. */
const failIfEnded = <A, E>(server: ServerInstance, effect: Effect.Effect<A, E>) =>
  Effect.suspend((): Effect.Effect<A, E | PriorityError> => isEnded(server) ? failWithStop(server) : effect)

/**
 * Races `effect` against the call's reply if the call may lock, because that reply can arrive before the lock is
 * released. An interim "in progress" reply is ignored here, because `queuedCall` handles it by waiting for the original
 * message's reply.
 */
const raceWithEarlyReply = <E>(
  server: ServerInstance,
  { message }: CheckedMessage,
  call: Clients.RegisteredCall,
  effect: Effect.Effect<Uint8Array, E>
): Effect.Effect<Uint8Array, unknown> => {
  if (!message.locks) return effect
  const earlyReply = Effect.filterOrElse(
    Clients.awaitReply(server, call),
    (reply) => !Replies.isInProgress(reply),
    () => Effect.never
  )
  return Effect.raceFirst(earlyReply, effect)
}

/** A way to deliver a call and obtain its encoded reply: inline, queued or out of band. */
type CallRoute = (
  server: ServerInstance,
  checked: CheckedMessage,
  call: Clients.RegisteredCall
) => Effect.Effect<Uint8Array, unknown>

/** Sends a call as a direct message, and waits for its reply wherever that comes from. */
const directRoute = (kind: DirectKind): CallRoute => (server, checked, call) => {
  const wait = (reply: Effect.Effect<Uint8Array, unknown>) => kind === "guest" ? reply : cancelOnEnd(server, reply)
  const viaQueue = (reply: Effect.Effect<Uint8Array, unknown>) => countAsQueued(server, kind, wait(reply))
  if (skipsInline(server, kind, checked.key)) return viaQueue(Clients.queuedCall(server, checked, call))
  const toReply = (progress: MessageProgress): Effect.Effect<Uint8Array, unknown> => {
    if (progress._tag === "Enqueue") return viaQueue(Clients.enqueueCall(server, checked, call, progress))
    if (progress._tag === "ReplyPending") return wait(Clients.awaitReply(server, call))
    const reply = Clients.awaitIfInProgress(server, checked, progress.reply!)
    return isResolved(reply) ? reply : wait(reply)
  }
  const sent = Effect.flatMapEager(
    toDirectMessage(server, checked, call.caller),
    (message) =>
      raceWithEarlyReply(server, checked, call, Effect.flatMap(sendDirect(server, message, kind, call.ticket), toReply))
  )
  return server.occupancy?.whileInProgress(checked.key, sent) ?? sent
}

const inlineRoute = directRoute("inline")
const guestRoute = directRoute("guest")
const priorityRoute = directRoute("outOfBand")

/**
 * Checks whether the server still exists when a call times out. A handle without a consumer has no other way to notice
 * that the server was killed. The call is already over, so it waits only briefly, for a store that responds.
 */
const detectKillOnTimeout = (server: ServerInstance, effect: Effect.Effect<unknown, unknown>) =>
  server.options.consume ? effect : Effect.suspend(() => {
    const hasWritten = observeWrites(server.tenant.backend)
    return Effect.catchIf(
      effect,
      (error) => error instanceof CallTimeout && hasWritten(),
      Effect.fnUntraced(function*(error) {
        const exists = yield* Effect.option(Effect.timeout(Clients.exists(server), INTERRUPTED_WAIT_MILLIS))
        if (Option.getOrElse(exists, () => true)) return yield* Effect.fail(error)
        stopKilled(server)
        return yield* new ServerKilled(serverIdentity(server))
      })
    )
  })

const sendVia = (server: ServerInstance, route: CallRoute, call: OutgoingCall) => {
  const timeout = Clients.timeoutSignal(server, call)
  // Only the queued route is cancelled as soon as the handle stops. The inline and priority routes let a running
  // handler finish, and subscribe to the handle's stop afterwards.
  const reply = withCancellation<unknown, unknown, unknown>(
    Clients.runCall(server, route, call),
    route === Clients.queuedCall ? eitherSignal(timeout, onServerEnd(server)) : timeout
  )
  return route === guestRoute ? reply : failIfEnded(server, detectKillOnTimeout(server, reply))
}

/** Sends an out-of-band message that has no reply. It is enqueued only if another host must handle it. */
const sendOneWay = Effect.fnUntraced(function*(server: ServerInstance, checked: CheckedMessage) {
  const progress = yield* sendDirect(server, yield* toDirectMessage(server, checked, undefined), "outOfBand")
  if (progress._tag !== "Enqueue") return
  const bytes = yield* Effect.fromResult(encodeMessage(server, checked, undefined, yield* currentSendMetadata))
  yield* enqueueCasts(server, [{ ...checked, bytes, payload: checked.data, tag: checked.message.tag }])
})

/** Builds `priorityCast` or `info`, which handle a message out of band and return no reply. */
const makeOneWayMethod = (server: ServerInstance, kinds: ReadonlyArray<MessageKind>, operation: string) =>
(
  tag: string,
  payload?: unknown
) => {
  const checked = Effect.fromResult(checkMessage(server, kinds, operation, tag, payload))
  const send = Effect.flatMap(checked, (message) => sendOneWay(server, message))
  return forbidInHandler(operation, failIfEnded(server, inSendSpan(send, server, operation, tag)))
}

/** Sends a call. It runs inline if the handle has a consumer and `consumeK` is 1 or unset, and is queued otherwise. */
export const sendCall = (server: ServerInstance, call: OutgoingCall): Effect.Effect<unknown, unknown> => {
  const { consume, consumeK } = server.options
  if (consume && consumeK === 1) return sendVia(server, inlineRoute, call)
  return sendVia(server, Clients.queuedCall, call)
}

/** Sends the call of a guest (invariant 3). */
export const sendGuestCall = (server: ServerInstance, call: OutgoingCall): Effect.Effect<unknown, unknown> => {
  if (call.ticket !== undefined) call.ticket.isGuest = true
  return sendVia(server, guestRoute, call)
}

/** Creates the handle of a server. */
export const make = (server: ServerInstance): Erased.WithRawCalls<Erased.Handle> => ({
  ...Clients.make(
    server,
    Clients.makeCallMethod(server, "call", (call) => sendCall(server, call), onServerEnd(server))
  ),
  ...makeTimerClient(server),
  ...makeEventClient(server),
  tuid: server.tuid,
  priorityCall: Clients.makeCallMethod(server, "priorityCall", (call) => sendVia(server, priorityRoute, call)),
  priorityCast: makeOneWayMethod(server, ["cast"], "priorityCast"),
  info: makeOneWayMethod(server, ["info"], "info"),
  stop: (reason?: unknown) =>
    forbidInHandler("stop", shutDown(server, reason === undefined ? "stop was called" : formatValue(reason))),
  kill: Effect.suspend(() => Effect.andThen(kill(server), shutDown(server, "the server was killed")))
})
