/**
 * The end of a handle, in bounded time whatever its handlers do.
 *
 * Owner: who asks for the end waits for it. The fiber of the grace period ends with it, or when nothing runs any more.
 *
 * 1. From the beginning of the end no message is taken, and no call of the handle waits. A transaction in flight is
 *    finished, with its actions (rule R25).
 * 2. Actions, locked handlers and the handler of dead letters that run have `shutdownGrace` to end, counted once, for all of them
 *    and all who ask. Then `expired` is done: they are interrupted, and what was locked is put back.
 * 3. What has not come to an end `LEAVE_LIMIT_MILLIS` after that is left behind. It is more than an interruption takes and
 *    more than the time limit of a transaction, so only a store that does not answer comes to that.
 * 4. What the server itself runs does not wait for its end.
 */
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import { logWarning } from "../../telemetry/logging.ts"
import { isInsideServer } from "../client/reentrancy.ts"
import { type ServerInstance, stop } from "../dispatch/instance.ts"
import { completesWithin, INTERRUPT_TIMEOUT_MILLIS } from "../dispatch/sideEffectRunner.ts"

/** An interruption, and a transaction after it. */
const ABANDON_AFTER_MILLIS = INTERRUPT_TIMEOUT_MILLIS + TRANSACTION_LIMIT_MILLIS

/** Ends a handle, and waits until nothing of it runs any more (3, 4). */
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
          : logWarning(`${server.name}: a transaction had not ended when the server stopped, and goes on`)
    )
  )
