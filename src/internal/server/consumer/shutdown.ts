/**
 * Shuts down a handle in bounded time, regardless of what its handlers do.
 *
 * Owner: the fiber that requests the shutdown waits for it. A detached fiber times the grace period and ends early if
 * no work is in flight.
 *
 * 1. Once shutdown starts, no message is taken and no call on the handle keeps waiting. A transaction in flight
 *    completes and runs its actions (rule R25).
 * 2. Running actions, locked handlers and dead-letter handlers share one grace period of `shutdownGrace`, however often
 *    shutdown is requested. When the grace period ends, `graceExpired` completes and they are interrupted. The message
 *    of an interrupted locked handler is requeued.
 * 3. Work that is still running `ABANDON_AFTER_MILLIS` after the grace period is abandoned. That is enough time to
 *    interrupt a handler and run one transaction, so only an unresponsive store exceeds it.
 * 4. If the server's own code, such as an action, requests the shutdown, the request returns without waiting. The
 *    shutdown waits for that code, so waiting would deadlock.
 */
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import { logWarning } from "../../telemetry/logging.ts"
import { isInsideServer } from "../client/reentrancy.ts"
import { type ServerInstance, stop } from "../dispatch/instance.ts"
import { completesWithin, INTERRUPT_TIMEOUT_MILLIS } from "../dispatch/sideEffectRunner.ts"

/** Time allowed after the grace period for an interruption and one transaction. */
const ABANDON_AFTER_MILLIS = INTERRUPT_TIMEOUT_MILLIS + TRANSACTION_LIMIT_MILLIS

/** Stops a handle and waits for its in-flight work (invariants 3, 4). */
export const shutDown = (server: ServerInstance, reason: string): Effect.Effect<void> =>
  Effect.suspend(() => {
    stop(server, reason)
    return Effect.andThen(
      startGracePeriod(server),
      Effect.flatMap(isInsideServer(server), (isReentrant) => isReentrant ? Effect.void : awaitInFlight(server))
    )
  })

const startGracePeriod = (server: ServerInstance): Effect.Effect<void> =>
  Effect.suspend(() => {
    if (server.isClosing) return Effect.void
    server.isClosing = true
    const grace = completesWithin(server.inFlight.idle, server.options.shutdownGraceMillis)
    return Effect.asVoid(Effect.forkDetach(
      Effect.flatMap(grace, (isIdle) => isIdle ? Effect.void : Deferred.succeed(server.graceExpired, undefined)),
      { startImmediately: true }
    ))
  })

const awaitInFlight = (server: ServerInstance): Effect.Effect<void> =>
  Effect.andThen(
    Effect.raceFirst(server.inFlight.idle, Deferred.await(server.graceExpired)),
    Effect.flatMap(
      completesWithin(server.inFlight.idle, ABANDON_AFTER_MILLIS),
      (isIdle) =>
        isIdle
          ? Effect.void
          : logWarning(
            `${server.name}: a transaction was still running when the server stopped, and continues in the background`
          )
    )
  )
