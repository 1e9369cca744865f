/**
 * The caller's side of a call while it waits: receiving the reply, timing out and cleaning up. That is the same whether
 * the call goes through the server's queue or is handled in this process, so `runCall` takes the delivery as an
 * argument.
 *
 * A queued call has a _waiting marker_, a stored key that tells the server that the caller still wants the reply.
 *
 * Owner: the caller's fiber.
 *
 * 1. A call is registered with the tenant layer before anything is written, so that it misses no reply.
 * 2. A call ends when it gets its reply, when it times out, when the tenant layer's scope closes, or when its handle
 *    stops. If it ends without a reply, its waiting marker is cleared.
 * 3. A call from a job or other work that the library runs does not time out while no work may start, as in a paused
 *    tenant (the tenant's `gate` is then closed). A timeout would use up the job's attempt. It begins again when the
 *    gate opens.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import type { BackendError } from "../../../../BackendError.ts"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import { newIdentity } from "../../../base/encoding/identity.ts"
import { runForkClean } from "../../../base/platform/asyncContext.ts"
import { withFinalizer } from "../../../base/runtime/withFinalizer.ts"
import { traceMessageId } from "../../../base/telemetry/tracing.ts"
import { monotonicMillis } from "../../../base/time/clock.ts"
import { EXACT_RESOLUTION, setSharedTimeout } from "../../../base/time/sharedTimers.ts"
import type { Caller } from "../../../queue/envelope.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { lastStoreError } from "../../../store/transaction/failures/storeErrors.ts"
import { storeTimeMillis } from "../../../store/transaction/time/storeTime.ts"
import { observeWrites } from "../../../store/transaction/time/storeWaits.ts"
import { CallTimeout, QueueFull, ServerStopped } from "../../definition/errors/errors.ts"
import { serverIdentity, type ServerKeys } from "../../storage/layout/layout.ts"
import type { ClientTarget } from "../../storage/layout/target.ts"
import { CurrentExecution } from "../instance/reentrancy.ts"
import * as Replies from "../replies/replyCodec.ts"
import { awaitResult } from "./awaitResult.ts"
import { encodeOrigin, monitorCall } from "./callCycles.ts"
import { type CancelSignal, eitherSignal, withCancellation } from "./cancellation.ts"
import type { CheckedMessage } from "./outgoingMessage.ts"
import { readBlockage } from "./queueBlockage.ts"
import { findCrash } from "./recentCrashes.ts"

/**
 * A call's place under the limits on calls in progress. Admission, which makes new calls wait in an overload, issues it
 * (`extensions/admission/ticket.ts`). The code that delivers the call reports its progress, so that admission knows
 * when the next call may start.
 */
export interface Ticket {
  /** Whether the call is tried inline by a process that is not the server's host. */
  isGuest: boolean
  /** Records that an inline transaction may include the call, until `leaveTransaction`. */
  enterTransaction(): void
  leaveTransaction(): void
  /** Records that the call is in its server's queue. */
  onEnqueued(): void
  /** Records that the server has handled the call. */
  onHandled(): void
  /** Stops counting the call against the limits, although it may still wait for its reply. */
  release(): void
}

/** A validated call that may be sent. */
export interface OutgoingCall {
  readonly checked: CheckedMessage
  readonly timeoutMillis: number
  /** What the wait for admission has left of the timeout. */
  readonly remainingMillis: number
  /** Absent for a priority call, which needs no admission. */
  readonly ticket: Ticket | undefined
}

/** A call that is registered with its tenant layer. */
export interface PendingCall extends Omit<OutgoingCall, "timeoutMillis"> {
  /** The identity of the message, which stays the same if an inline call falls back to the queue. */
  readonly id: string
  readonly caller: Caller
  readonly reply: Effect.Effect<Uint8Array, "stopped">
}

/** Has a call handled, inline or through the queue, and returns its encoded reply. */
type Deliver = (call: PendingCall) => Effect.Effect<Uint8Array, unknown>

/** Registers a call, delivers it and decodes its reply, unless it times out or `onStop` fires first. */
export const runCall = (
  target: ClientTarget,
  call: OutgoingCall,
  deliver: Deliver,
  onStop?: CancelSignal<unknown>
): Effect.Effect<unknown, unknown> => {
  const reply = Effect.flatMap(whileRegistered(target, call, deliver), (bytes) => {
    call.ticket?.onHandled()
    return Replies.decode(target, call.checked.message, bytes)
  })
  const onTimeout = timeoutSignal(target, call)
  return withCancellation(reply, onStop === undefined ? onTimeout : eitherSignal(onTimeout, onStop))
}

/** The share of its time after which a call reads why it waits. A read at the timeout would delay the error. */
const DIAGNOSIS_SHARE = 0.9

const timeoutSignal = (target: ClientTarget, call: OutgoingCall): CancelSignal<unknown> => (cancel, context) => {
  const { checked, remainingMillis, timeoutMillis } = call
  const clock = Context.get(context, Clock.Clock)
  const { gate } = target.tenant
  // A timer can fire late, so the start cannot be computed from the timeout.
  const startMillis = monotonicMillis(clock)
  let stopTimer: () => void
  let waitForOpenGate: Fiber.Fiber<void> | undefined
  let diagnosis: Fiber.Fiber<string | undefined> | undefined
  const startTimer = (millis: number, onDue = onTimeout): void => {
    stopTimer = setSharedTimeout(clock, context, millis, EXACT_RESOLUTION, onDue)
  }
  const diagnose = () => {
    const leftMillis = startMillis + remainingMillis - monotonicMillis(clock)
    if (leftMillis <= 0) return onTimeout()
    startTimer(leftMillis)
    diagnosis = runForkClean(target.tenant.context)(readBlockage(target))
  }
  const onTimeout = (): void => {
    // Invariant 3.
    if (gate.isClosedDuringWork(context)) {
      waitForOpenGate = Effect.runForkWith(context)(gate.whenOpen(Effect.sync(() => startTimer(timeoutMillis))))
      return
    }
    const fields = { ...serverIdentity(target), tag: checked.message.tag, timeoutMillis }
    const storeError = lastStoreError(target.tenant.backend, clock, timeoutMillis)
    const error = new CallTimeout(storeError === undefined ? fields : { ...fields, storeError })
    // These may explain the timeout. They are not fields of the error's schema.
    const read = diagnosis?.pollUnsafe()
    Object.defineProperties(error, {
      crash: { value: findCrash(target, startMillis), enumerable: false },
      blockage: { value: read?._tag === "Success" ? read.value : undefined, enumerable: false }
    })
    cancel(Effect.succeed(error))
  }
  startTimer(Math.floor(DIAGNOSIS_SHARE * remainingMillis), diagnose)
  return () => {
    diagnosis?.interruptUnsafe()
    waitForOpenGate?.interruptUnsafe()
    stopTimer()
  }
}

/** Runs `deliver` while the call is registered for its reply, and cleans up however it ends. */
const whileRegistered = (target: ClientTarget, { checked, remainingMillis, ticket }: OutgoingCall, deliver: Deliver) =>
  withFinalizer((setFinalizer, fiber) => {
    const { keys, tenant } = target
    const nested = enterNestedCall(fiber, target, checked.message.tag, remainingMillis)
    const { id, reply, unregister } = tenant.pendingReplies.register()
    // A test clock can return fractions, but envelopes store whole milliseconds.
    const millis = Math.floor(storeTimeMillis(tenant.backend, fiber.getRef(Clock.Clock)))
    const caller = { instance: tenant.instance, id, millis, origin: nested?.origin }
    const hasWritten = observeWrites(tenant.backend)
    setFinalizer((exit) => {
      unregister()
      nested?.leave()
      if (Exit.isSuccess(exit) || wasNeverEnqueued(exit)) return undefined
      const isStoreSlow = !hasWritten()
      return clearWaitingMarker(tenant, keys, caller, isStoreSlow)
    })
    const messageId = traceMessageId(fiber.context, newIdentity(tenant.backend))
    return deliver({ id: messageId, checked, remainingMillis, ticket, caller, reply })
  })

/**
 * Keeps a call from an action or a locked handler from deadlocking. The call is watched for a cycle, and the waiting code
 * does not count towards the limits of its host. Returns `undefined` for any other call.
 */
const enterNestedCall = (fiber: Fiber.Fiber<unknown, unknown>, target: ClientTarget, tag: string, millis: number) => {
  const execution = fiber.getRef(CurrentExecution)
  if (execution === undefined) return undefined
  // The origin names the calling server, if this call blocks its queue. It is stored in the waiting marker, where the
  // search for a cycle finds it (`callCycles.ts`).
  const origin = encodeOrigin(execution, target, tag)
  const fork = Effect.runForkWith(fiber.context)
  const monitor = origin === undefined ? undefined : fork(monitorCall(execution.server, millis))
  const includeInLimit = execution.excludeFromLimit?.()
  const leave = () => {
    monitor?.interruptUnsafe()
    includeInLimit?.()
  }
  return { origin, leave }
}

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

/** Waits for the encoded reply to a call. Fails if the tenant layer closes first. */
export const awaitReply = (
  target: ClientTarget,
  call: Pick<PendingCall, "reply">
): Effect.Effect<Uint8Array, ServerStopped | BackendError> =>
  Effect.mapError(call.reply, () => {
    const { recovery } = target.tenant
    if (recovery.wasRefused) return recovery.finalError!
    return new ServerStopped({ ...serverIdentity(target), reason: "the scope of this process's tenant layer closed" })
  })

/** Waits for the reply to the earlier message with the same idempotency key. Fails if the tenant layer closes first. */
export const awaitOriginalReply = (
  target: ClientTarget,
  key: string
): Effect.Effect<Uint8Array, BackendError | ServerStopped> => untilTenantCloses(target, awaitResult(target, key))

/** Runs a wait of a call, and fails if the tenant layer closes first. */
export const untilTenantCloses = <A, E>(
  target: ClientTarget,
  wait: Effect.Effect<A, E>
): Effect.Effect<A, E | BackendError | ServerStopped> =>
  withFinalizer((setFinalizer) => {
    const registration = target.tenant.pendingReplies.register()
    setFinalizer(() => {
      registration.unregister()
    })
    // No message has the id of this registration, so it can only fail.
    return Effect.raceFirst(wait, Effect.andThen(awaitReply(target, registration), Effect.never))
  })
