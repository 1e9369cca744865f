/**
 * Shuts down a server's _handle_, the object through which this process runs and calls it. The stored state and queue
 * stay. Running side effects get time to finish, but one that hangs must not keep the process from exiting, so every
 * wait has a limit. The other functions let a caller learn of the stop, instead of waiting for a reply in vain.
 *
 * Owner: the fiber that requests the shutdown waits for it. A detached fiber times the grace period and ends early if
 * no work is in flight.
 *
 * 1. Once shutdown starts, no message is taken and no call on the handle keeps waiting. A transaction in flight
 *    completes and runs its actions.
 * 2. Running actions, locked handlers and dead-letter handlers share one grace period of `shutdownGrace`, however often
 *    shutdown is requested. When the grace period ends, `graceExpired` completes and they are interrupted. The message
 *    of an interrupted locked handler is requeued.
 * 3. After the grace period, shutdown waits for the interruption and for the store, for a limited time. Work that is
 *    still running by then is abandoned.
 * 4. If the server's own code, such as an action, requests the shutdown, the request returns without waiting. The
 *    shutdown waits for that code, so waiting would deadlock.
 */
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import { LinkedList } from "../../../base/collections/linkedList.ts"
import { withCleanContext } from "../../../base/platform/asyncContext.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import { awaitDuringShutdown } from "../../../store/transaction/time/storeWaits.ts"
import { type CancelSignal, withCancellation } from "../client/cancellation.ts"
import { type ServerInstance, stop, toStopError } from "../instance/instance.ts"
import { isInsideServer } from "../instance/reentrancy.ts"

/** Stops a handle and waits for its in-flight work for a limited time, unless the caller is part of that work. */
export const shutDown = (server: ServerInstance, reason: string): Effect.Effect<void> =>
  Effect.suspend(() => {
    stop(server, reason)
    return Effect.andThen(
      startGracePeriod(server),
      Effect.flatMap(isInsideServer(server), (isReentrant) => isReentrant ? Effect.void : awaitInFlight(server))
    )
  })

/** Returns a cancel signal that fires when the handle stops. For a hosted server it fires when the host stops. */
export const onServerEnd = (server: ServerInstance): CancelSignal<ReturnType<typeof toStopError>> => (cancel) => {
  const owner = server.hostServices ?? server
  const listener = () =>
    // The call yields before it fails, so that a reply that has committed together with the stop takes precedence.
    cancel(Effect.flatMap(Deferred.await(owner.ended), (end) => Effect.as(Effect.yieldNow, toStopError(server, end))))
  owner.onEnd ??= new LinkedList()
  const listeners = owner.onEnd
  const node = listeners.append(listener)
  if (Deferred.isDoneUnsafe(owner.ended)) listener()
  return () => listeners.remove(node)
}

/**
 * Waits until a handle stops. It is for the code that started the server, so its error can quote a message
 * (`ownerReason`). It yields, so that the waiter does not run in the middle of the stop.
 */
export const awaitStop = (server: ServerInstance) =>
  Effect.flatMap(Deferred.await(server.ended), (end) => {
    const error = toStopError(server, { ...end, reason: end.ownerReason ?? end.reason })
    return Effect.as(Effect.yieldNow, error)
  })

/** Fails with the error of a handle that has stopped. */
export const failWithStop = (server: ServerInstance) =>
  Effect.flatMap(Deferred.await(server.ended), (end) => Effect.fail(toStopError(server, end)))

/** Runs `effect`, but fails with the handle's error as soon as `onServerEnd` fires. */
export const cancelOnEnd = <A, E>(server: ServerInstance, effect: Effect.Effect<A, E>) =>
  withCancellation(effect, onServerEnd(server))

const startGracePeriod = (server: ServerInstance): Effect.Effect<void> =>
  Effect.suspend(() => {
    if (server.isClosing) return Effect.void
    server.isClosing = true
    const grace = awaitDuringShutdown(server.tenant.backend, server.inFlight.idle, server.options.shutdownGraceMillis)
    const expireUnlessIdle = Effect.flatMap(
      grace,
      (isIdle) => isIdle ? Effect.void : Deferred.succeed(server.graceExpired, undefined)
    )
    return Effect.asVoid(withCleanContext(Effect.forkDetach(expireUnlessIdle, { startImmediately: true })))
  })

const awaitInFlight = Effect.fnUntraced(function*({ graceExpired, inFlight, name, options, tenant }: ServerInstance) {
  yield* Effect.raceFirst(inFlight.idle, Deferred.await(graceExpired))
  if (!Deferred.isDoneUnsafe(graceExpired)) return
  yield* tenant.cleanupQueue.awaitAfterGrace(inFlight.idle, options.shutdownGraceMillis)
  if (inFlight.isIdle) return
  yield* logWarning(`${name}: a transaction was still running when the server stopped, and continues in the background`)
})
