/**
 * The consumer loop of a started server. It runs turns, and waits when the queue is empty.
 *
 * Owner: one fiber per running server. The fiber ends when the handle stops, and shutdown waits for it (`shutdown.ts`).
 * A batch that has started therefore commits and runs its actions before the scope closes (rule R25).
 *
 * 1. After a crash, the consumer restarts according to its restart schedule (`supervisor.ts`). When the schedule is
 *    exhausted, the handle stops and an error is logged (rule R13).
 * 2. The handle stops if the state is unreadable (rule R16), the state was deleted (rule R26), or the store is closed.
 * 3. The consumer never ends silently. Any other failure is logged, is counted as an internal error, and stops the
 *    handle.
 */
import * as Clock from "effect/Clock"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { formatCause } from "../../diagnostics/formatError.ts"
import { reportInternalError } from "../../telemetry/defects.ts"
import { logError, logWarning } from "../../telemetry/logging.ts"
import { isClosed } from "../../tenant/lifetime.ts"
import { awaitWatch } from "../../transaction/watch.ts"
import {
  isEnded,
  type ServerInstance,
  stop,
  stopKilled,
  stopUnreadable,
  UnreadableState
} from "../dispatch/instance.ts"
import { record } from "../dispatch/metrics.ts"
import { sweepStaleCalls } from "../recovery/staleCalls.ts"
import { Supervisor } from "./supervisor.ts"
import { cancelWatches, type IdleResult, makeConsumerState } from "./turn.ts"

/** Delay before the consumer reads the queue again after a watch has failed. */
const WATCH_RETRY_MILLIS = 500

/** Interval between a consumer's sweeps for stale calls. A sweep is one small transaction and need not be punctual. */
const STALE_CALL_SWEEP_MILLIS = 10 * 60_000

/**
 * Runs a turn, and waits if there was no work. The turn's watches are always cancelled, even if the fiber is
 * interrupted before the wait starts.
 */
const turnAndWait = (
  server: ServerInstance,
  supervisor: Supervisor,
  wait: (batch: IdleResult) => Effect.Effect<void>
) =>
  Effect.uninterruptibleMask((restore) =>
    Effect.tap(Effect.exit(supervisor.turn), (exit) => {
      if (Exit.isFailure(exit)) return Effect.void
      if (exit.value._tag === "Killed") stopKilled(server)
      if (exit.value._tag !== "Idle") return Effect.void
      return Effect.ensuring(restore(wait(exit.value)), Effect.sync(() => cancelWatches(exit.value as IdleResult)))
    })
  )

/** Runs a server's consumer. An internal error is reported and stops the handle (invariant 3). */
export const consume = (server: ServerInstance): Effect.Effect<void> =>
  Effect.catchCause(consumerLoop(server), (cause) =>
    Effect.andThen(
      Effect.sync(() => stop(server, `the consumer failed with an internal error: ${formatCause(cause)}`)),
      reportInternalError(
        "consumer",
        `${server.name}: the consumer failed with an internal error, and the handle has stopped`,
        cause
      )
    ))

/** Runs turns until the handle stops, and restarts after crashes (invariant 1). */
const consumerLoop = Effect.fnUntraced(function*(server: ServerInstance) {
  const supervisor = new Supervisor(server, makeConsumerState(server))
  yield* supervisor.prepareSchedule
  const clock = yield* Clock.Clock
  let sweptMillis = clock.currentTimeMillisUnsafe()
  const onIdle = (batch: IdleResult) =>
    Effect.suspend(() => {
      if (clock.currentTimeMillisUnsafe() - sweptMillis <= STALE_CALL_SWEEP_MILLIS) return waitForWork(server, batch)
      sweptMillis = clock.currentTimeMillisUnsafe()
      return Effect.andThen(sweepStaleCalls(server), waitForWork(server, batch))
    })
  while (!isEnded(server)) {
    const exit = yield* turnAndWait(server, supervisor, onIdle)
    if (Exit.isSuccess(exit)) continue
    const error = exit.cause.reasons.find((reason) => reason._tag === "Fail")?.error
    if (error instanceof UnreadableState) {
      yield* stopUnreadable(server, error)
      return
    }
    if (error?._tag === "BackendError" && error.reason._tag === "Closed" && (yield* isClosed(server.tenant.backend))) {
      stop(server, "the store was closed")
      return yield* logWarning(`${server.name}: stopping because the store was closed`)
    }
    yield* supervisor.recover(exit.cause, stopAfterLastRestart(server))
  }
})

const stopAfterLastRestart = (server: ServerInstance): Effect.Effect<void> =>
  logError(
    `${server.name}: the restart schedule is exhausted; stopping the consumer. Fix the cause of the crashes and start the server again`
  ).pipe(
    Effect.andThen(Effect.sync(() => {
      record(server, server.metrics.consumersEnded, 1)
      stop(server, "the consumer crashed and its restart schedule is exhausted")
    }))
  )

/** Waits until a watch fires, `dueMillis` have elapsed, or the handle stops. */
const waitForWork = (server: ServerInstance, { extraWatch, dueMillis, watch }: IdleResult): Effect.Effect<void> => {
  if (isEnded(server)) return Effect.void
  server.wakeIdle = watch.wake
  return Effect.catch(
    extraWatch === undefined
      ? awaitWatch(server.tenant, watch, dueMillis)
      : Effect.raceFirst(awaitWatch(server.tenant, watch, dueMillis), awaitWatch(server.tenant, extraWatch)),
    (error) =>
      Effect.andThen(
        logWarning(`${server.name}: a watch on the store failed; polling the queue again`, error),
        Effect.raceFirst(Effect.sleep(WATCH_RETRY_MILLIS), Deferred.await(server.ended))
      )
  )
}
