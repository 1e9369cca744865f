/**
 * The server client: calls, casts and reads that work from any process, without the server's behaviour.
 *
 * 1. A call is registered with the tenant layer before it is enqueued. If it ends without a reply, its waiting marker
 *    is cleared (rule R9).
 * 2. A call ends when it gets its reply, when it times out, when the tenant layer's scope closes, or when its handle
 *    stops.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import { isInstanceOf } from "../../base/diagnostics/formatValue.ts"
import { EXACT_RESOLUTION, setSharedTimeout } from "../../base/runtime/sharedTimers.ts"
import { withFinalizer } from "../../base/runtime/withFinalizer.ts"
import type { Caller } from "../../queue/envelope.ts"
import { committedId } from "../../queue/ids.ts"
import type { ItemHeader } from "../../queue/itemHeader.ts"
import * as Queue from "../../queue/queue.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { forbidInHandler } from "../../store/transaction/handlerGuard.ts"
import { runTransaction, transact } from "../../store/transaction/retryLoop.ts"
import { observeWrites } from "../../store/transaction/storeWaits.ts"
import { withAdmission } from "../admission/admission.ts"
import type { Ticket } from "../admission/ticket.ts"
import type { CastError } from "../definition/api.ts"
import type * as Erased from "../definition/erased.ts"
import {
  CallTimeout,
  type InvalidPayload,
  type InvalidTuid,
  type PayloadTooLarge,
  QueueFull,
  ServerStopped,
  type WouldDeadlock
} from "../definition/errors.ts"
import type { CallMethod, CastInput, Definition } from "../definition/model.ts"
import { type AddressedServer, serverIdentity, ServerKeys } from "../storage/layout.ts"
import { readCurrentState, readHeader, withServerIdentity } from "../storage/state.ts"
import { encodeTuid } from "../storage/tuid.ts"
import { awaitResult, readResult } from "./awaitResult.ts"
import { encodeOrigin, monitorCall } from "./callCycles.ts"
import { type CancelSignal, withCancellation } from "./cancellation.ts"
import { changes } from "./changes.ts"
import {
  type CheckedMessage,
  checkMessage,
  currentSendMetadata,
  encodeCasts,
  encodeMessage,
  enqueueCasts,
  getSendMetadata,
  makeCallPrecheck
} from "./enqueue.ts"
import { withdrawAfterDeadline } from "./expiredMessages.ts"
import { type OutgoingCall, sendLocally } from "./localCallers.ts"
import { Occupancy } from "./occupancy.ts"
import { CurrentExecution, detectDeadlock } from "./reentrancy.ts"
import * as Replies from "./replyCodec.ts"
import { markWaiting } from "./replyDelivery.ts"
import { awaitDequeue } from "./resent.ts"
import { checkSendOptions } from "./sendOptions.ts"
import { inSendSpan } from "./sendSpan.ts"
import type { ClientTarget } from "./target.ts"

/** Validates a tuid of the application and returns the server's keys. */
export const makeServerKeys = (
  definition: Definition,
  tenant: TenantRuntime,
  tuid: unknown
): Effect.Effect<ServerKeys, InvalidTuid> =>
  Effect.fromResult(
    Result.map(encodeTuid(definition, tuid), (stored) => new ServerKeys(tenant.prefix, stored, definition))
  )

/** Sends a call, and returns its decoded reply. */
export type SendCall = (call: OutgoingCall) => Effect.Effect<unknown, unknown>

/** Creates `call` or `priorityCall`, which validate a message and pass it to `send`. Only `call` waits for admission. */
export const makeCallMethod = (
  target: ClientTarget,
  operation: "call" | "priorityCall",
  send: SendCall,
  onStop?: CancelSignal<unknown>
): CallMethod =>
(tag, payload, timeoutMillis, terms) => {
  const checked = checkMessage(target, ["call"], operation, tag, payload, terms)
  if (Result.isFailure(checked)) return inSendSpan(Effect.fail(checked.failure), target, "call", tag)
  const sendWith = (ticket: Ticket | undefined, remainingMillis: number) =>
    send({ checked: checked.success, timeoutMillis, remainingMillis, ticket })
  const call = operation === "call"
    ? withAdmission(target, checked.success.message, timeoutMillis, sendWith, onStop)
    : sendWith(undefined, timeoutMillis)
  return inSendSpan(call, target, "call", tag)
}

/** Returns a signal that cancels a call with `CallTimeout` at the end of its timeout. */
export const timeoutSignal =
  (server: AddressedServer, { checked, remainingMillis, timeoutMillis }: OutgoingCall): CancelSignal<CallTimeout> =>
  (cancel, context) =>
    setSharedTimeout(
      Context.get(context, Clock.Clock),
      context,
      remainingMillis,
      EXACT_RESOLUTION,
      () =>
        cancel(Effect.succeed(new CallTimeout({ ...serverIdentity(server), tag: checked.message.tag, timeoutMillis })))
    )

/** A call that is registered with its tenant layer (invariant 1). */
export interface RegisteredCall extends Pick<OutgoingCall, "remainingMillis" | "ticket"> {
  readonly caller: Caller
  readonly reply: Effect.Effect<Uint8Array, "stopped">
}

/** Registers a call for the duration of `use`. */
const withCall = <A, E>(
  target: ClientTarget,
  { checked, remainingMillis, ticket }: OutgoingCall,
  use: (call: RegisteredCall) => Effect.Effect<A, E>
): Effect.Effect<A, E> =>
  withFinalizer((addFinalizer, fiber) => {
    const { keys, tenant } = target
    const clock = fiber.getRef(Clock.Clock)
    const execution = fiber.getRef(CurrentExecution)
    const origin = execution && encodeOrigin(execution, target, checked.message.tag)
    const monitor = origin && Effect.runForkWith(fiber.context)(monitorCall(execution!.server, remainingMillis))
    const { reply, unregister, id } = tenant.pendingReplies.register()
    // A test clock can return fractions, but envelopes store whole milliseconds.
    const caller = { instance: tenant.instance, id, millis: Math.floor(clock.currentTimeMillisUnsafe()), origin }
    const includeInLimit = execution?.excludeFromLimit?.()
    const hasWritten = observeWrites(tenant.backend)
    addFinalizer((exit) => {
      unregister()
      monitor?.interruptUnsafe()
      includeInLimit?.()
      return Exit.isSuccess(exit) || wasNeverEnqueued(exit)
        ? undefined
        : clearWaitingMarker(tenant, keys, caller, !hasWritten())
    })
    return use({ caller, reply, remainingMillis, ticket })
  })

/** Registers a validated call, sends it with `send` and decodes the reply. */
export const runCall = <Target extends ClientTarget>(
  target: Target,
  send: (target: Target, checked: CheckedMessage, call: RegisteredCall) => Effect.Effect<Uint8Array, unknown>,
  outgoing: OutgoingCall
): Effect.Effect<unknown, unknown> =>
  Effect.flatMap(withCall(target, outgoing, (call) => send(target, outgoing.checked, call)), (bytes) => {
    outgoing.ticket?.onHandled()
    return Replies.decode(target, outgoing.checked.message, bytes)
  })

/** Returns whether a call was rejected before anything was written, so that it has no waiting marker to clear. */
const wasNeverEnqueued = ({ cause }: Exit.Failure<unknown, unknown>): boolean =>
  cause.reasons.every((reason) => reason._tag === "Fail" && isInstanceOf(reason.error, QueueFull))

/** Clears the waiting marker of a call, if there is one, in the background. */
export const clearWaitingMarker = (
  tenant: TenantRuntime,
  keys: ServerKeys,
  caller: Caller,
  isStoreSlow = false
): Effect.Effect<void> =>
  tenant.cleanupQueue.clear(keys.waitingKey(caller.millis, caller.instance, caller.id), isStoreSlow)

/** Waits for the encoded reply to a registered call. */
export const awaitReply = (
  target: ClientTarget,
  call: Pick<RegisteredCall, "reply">
): Effect.Effect<Uint8Array, ServerStopped | BackendError> =>
  Effect.mapError(
    call.reply,
    () =>
      target.tenant.recovery.wasRefused
        ? target.tenant.recovery.finalError!
        : new ServerStopped({ ...serverIdentity(target), reason: "the scope of this process's tenant layer closed" })
  )

/** Sends a call through the queue. It is not rejected while a direct call of this process may be its original. */
export const queuedCall = (
  target: ClientTarget,
  checked: CheckedMessage,
  call: RegisteredCall
): Effect.Effect<Uint8Array, QueuedCallError> => {
  const reply = enqueueCall(target, checked, call)
  const original = checked.key === undefined
    ? undefined
    : Occupancy.find(target.tenant, target)?.awaitOriginal(checked.key)
  return original === undefined ? reply : Effect.catchTag(reply, "QueueFull", () => {
    call.ticket?.release()
    return Effect.andThen(original, reply)
  })
}

/**
 * Enqueues a call and waits for its encoded reply. `header` describes a failed inline attempt. If `wasAttempted` is true,
 * the call already ran inline and is exempt from `maxQueueLength`.
 */
export const enqueueCall = (
  target: ClientTarget,
  checked: CheckedMessage,
  call: RegisteredCall,
  { header, wasAttempted = false }: { readonly header?: ItemHeader | undefined; readonly wasAttempted?: boolean } = {}
): Effect.Effect<Uint8Array, QueuedCallError> =>
  Effect.withFiber((fiber): Effect.Effect<Uint8Array, QueuedCallError> => {
    const { keys, tenant } = target
    const deadlock = detectDeadlock(fiber, target, checked.message.tag)
    if (deadlock !== undefined) return Effect.fail(deadlock)
    const item = encodeMessage(target, checked, call.caller, getSendMetadata(fiber))
    if (Result.isFailure(item)) return Effect.fail(item.failure)
    const { expiresMillis = Infinity } = checked
    const endMillis = call.caller.millis + call.remainingMillis
    let itemId: string | undefined
    const write = (tx: Attempt) => {
      const { id, instance, millis } = call.caller
      markWaiting(tx, keys, call.caller)
      const itemKey = Queue.push(tx, keys, item.success, header)
      keys.notify(tx, Math.ceil(endMillis))
      if (expiresMillis < endMillis) {
        tx.onCommit.push(() => {
          itemId = committedId(tx, itemKey)
        })
      }
      // A slow commit can outlast the call, and then writes the marker after the call has cleared it.
      tx.onCommit.push(() => {
        if (!tenant.pendingReplies.has(instance, id)) tenant.cleanupQueue.add(keys.waitingKey(millis, instance, id))
      })
    }
    const precheck = makeCallPrecheck(target, checked, wasAttempted)
    const bytes = item.success.length + (call.caller.origin?.length ?? 0)
    const reply = Effect.matchEffect(tenant.enqueueBatcher.enqueue(bytes, write, precheck, "call"), {
      onSuccess: () => {
        call.ticket?.onEnqueued()
        return itemId === undefined ? awaitReply(target, call) : Effect.raceFirst(
          awaitReply(target, call),
          Effect.andThen(withdrawAfterDeadline(target, itemId, expiresMillis, endMillis), Effect.never)
        )
      },
      onFailure: (error): Effect.Effect<Uint8Array, QueuedCallError> => {
        if (error._tag !== "Resent") return Effect.fail(error)
        call.ticket?.release()
        if (error.reply !== undefined) return Effect.succeed(error.reply)
        // The call has no reply yet, so `awaitReply` only notices that the tenant layer closes.
        const dequeued = Effect.raceFirst(awaitDequeue(target, checked.key!), awaitReply(target, call))
        return Effect.flatMap(dequeued, () => enqueueCall(target, checked, call, { header, wasAttempted }))
      }
    })
    return checked.key === undefined
      ? reply
      : Effect.flatMap(reply, (bytes) => awaitIfInProgress(target, checked, bytes))
  })

type QueuedCallError = BackendError | InvalidPayload | PayloadTooLarge | QueueFull | ServerStopped | WouldDeadlock

/**
 * Returns `bytes`, unless they say that an earlier message with the same idempotency key is in progress. Then waits for
 * the reply to that message, and fails if the tenant layer closes first.
 */
export const awaitIfInProgress = (
  target: ClientTarget,
  { key }: CheckedMessage,
  bytes: Uint8Array
): Effect.Effect<Uint8Array, BackendError | ServerStopped> =>
  key === undefined || !Replies.isInProgress(bytes) ? Effect.succeed(bytes) : withFinalizer((addFinalizer) => {
    const { reply, unregister } = target.tenant.pendingReplies.register()
    addFinalizer(() => {
      unregister()
    })
    return Effect.raceFirst(awaitResult(target, key), awaitReply(target, { reply }))
  })

/** Returns whether the server exists. */
export const exists = ({ keys, tenant }: ClientTarget): Effect.Effect<boolean, BackendError> =>
  runTransaction(tenant, (tx) => Effect.map(tx.get(keys.header), (header) => header !== undefined))

const isLocked = (keys: ServerKeys) => Effect.map(readHeader(keys), (header) => header?.lock !== undefined)

/** Validates casts and enqueues them in one transaction. */
export const sendCasts = (target: ClientTarget, operation: string, messages: ReadonlyArray<CastInput>) => {
  const send = Effect.flatMap(currentSendMetadata, (metadata): Effect.Effect<void, CastError> => {
    const items = encodeCasts(target, operation, messages, metadata)
    return Result.isFailure(items) ? Effect.fail(items.failure) : enqueueCasts(target, items.success)
  })
  const tag = operation === "castAll" ? undefined : messages[0]![0]
  return forbidInHandler(operation, inSendSpan(send, target, operation, tag))
}

/** Creates a client that sends its calls with `call`. */
export const make = (
  target: ClientTarget,
  call = makeClientCall(target)
): Omit<Erased.WithRawCalls<Erased.Client>, "castLater" | "cancelTimer" | "timers" | "emit" | "events"> => {
  const { definition, keys, tenant } = target
  return {
    call,
    cast: (tag: string, payload?: unknown, options?: unknown) => sendCasts(target, "cast", [[tag, payload, options]]),
    castAll: (messages: ReadonlyArray<CastInput>) => sendCasts(target, "castAll", messages),
    result: (key: string) =>
      Effect.flatMap(
        Effect.fromResult(checkSendOptions(definition.name, { idempotencyKey: key ?? null }, 0)),
        (terms) => runTransaction(tenant, (tx) => readResult(target, tx, terms.key!))
      ),
    // These effects are built lazily, because most handles never use them.
    queueLength: Effect.suspend(() => runTransaction(tenant, (tx) => Queue.length(tx, keys))),
    locked: Effect.suspend(() => withServerIdentity(target, transact(tenant, isLocked(keys)))),
    state: Effect.suspend(() => withServerIdentity(target, transact(tenant, readCurrentState(definition, keys)))),
    changes: changes(target)
  }
}

/**
 * Creates the `call` of a client that does not run the server. Calls go through the queue, unless this process has a host or a guest of
 * the definition, which may run them inline.
 */
export const makeClientCall = (target: ClientTarget): CallMethod =>
  makeCallMethod(
    target,
    "call",
    (call) =>
      sendLocally(target, call) ?? withCancellation(runCall(target, queuedCall, call), timeoutSignal(target, call))
  )
