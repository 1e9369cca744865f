/**
 * The consumer loop of a started server. It runs turns, each a batch of queued messages with their side effects
 * (`turn.ts`), and waits on a watch when the queue is empty.
 *
 * Owner: one fiber per running server. The fiber ends when the handle stops, and shutdown waits for it (`shutdown.ts`).
 * A batch that has started therefore commits and runs its actions before the scope closes.
 *
 * 1. After a crash, the consumer restarts according to its restart schedule (`supervisor.ts`). When the schedule is
 *    exhausted, the handle stops and an error is logged.
 * 2. The handle stops if the state is unreadable, the state was deleted, or the store is closed.
 * 3. The consumer never ends silently. Any other failure is logged, is counted as an internal error, and stops the
 *    handle.
 */
import * as Cause from "effect/Cause"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type { BackendError } from "../../../../BackendError.ts"
import { sleepWithJitter } from "../../../base/background/backgroundLoop.ts"
import type { SharedClass } from "../../../base/scheduling/workClass.ts"
import { logFinalFailure, reportFinalFailure, reportInternalError } from "../../../base/telemetry/defects.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import { isClosed } from "../../../store/tenant/lifetime.ts"
import { type WatchLoop, withWatchLoop } from "../../../store/watches/watchLoop.ts"
import { record } from "../../definition/telemetry/metrics.ts"
import { serverIdentity } from "../../storage/layout/layout.ts"
import { HandlerCrash } from "../handlers/invoke.ts"
import {
  isEnded,
  type ServerInstance,
  stop,
  stopKilled,
  stopUnreadable,
  UnreadableState
} from "../instance/instance.ts"
import { type BatchResult, ConsumerState } from "./consumerState.ts"
import type { QueueSampler } from "./queueSampler.ts"
import { Supervisor, type TurnError } from "./supervisor.ts"

/** Delay before the consumer reads the queue again after a watch has failed. */
const WATCH_RETRY_MILLIS = 500

/** Runs a server's consumer. An internal error is reported and stops the handle. */
export const consume = (server: ServerInstance, sampler: QueueSampler): Effect.Effect<void> =>
  Effect.catchCause(
    withWatchLoop(server.tenant, (loop) => consumerLoop(server, loop, sampler)),
    Effect.fnUntraced(function*(cause) {
      stop(server, "the consumer failed with an internal error. The log has the details")
      const text = `${server.name}: the consumer failed with an internal error, and the handle has stopped`
      yield* reportInternalError("consumer", text, cause)
      yield* reportFinalFailure({ name: "StoppedServer", text, ids: serverIdentity(server), cause })
    })
  )

/** Runs turns until the handle stops, and restarts after crashes. */
const consumerLoop = Effect.fnUntraced(function*(server: ServerInstance, loop: WatchLoop, sampler: QueueSampler) {
  const consumer = new ConsumerState(server, 0, loop)
  const supervisor = new Supervisor(server, consumer)
  yield* supervisor.prepareSchedule
  server.wakeIdle = () => loop.wake()
  loop.listen(server.keys.push)
  const prepareWait = (batch: BatchResult): void => {
    consumer.workClass = nextClass(consumer, batch)
    if (batch._tag === "Killed") stopKilled(server)
    if (isEnded(server)) loop.wake()
    if (batch._tag !== "Idle" || isEnded(server)) return
    loop.wakeAfter(batch.dueMillis)
    server.isConsumerIdle = true
    if (!server.hasBacklog) sampler.remove(server)
  }
  // The result of a batch holds states, so the consumer must not keep it while it waits.
  const turn = supervisor.turn.pipe(Effect.exit, Effect.uninterruptible, Effect.map(Exit.map(prepareWait)))
  const turnAndWait = Effect.catch(
    loop.iterate(turn),
    (error) => Effect.as(delayAfterWatchFailure(server, error), Exit.void)
  )
  while (!isEnded(server)) {
    sampler.add(server)
    // The gate is closed while the tenant is paused or this process's clock is wrong.
    if (!server.tenant.gate.isOpen) {
      yield* Effect.raceFirst(server.tenant.gate.whenOpen(Effect.void), Deferred.await(server.ended))
      continue
    }
    const exit: Exit.Exit<unknown, TurnError> = yield* turnAndWait
    server.isConsumerIdle = false
    if (Exit.isSuccess(exit)) continue
    const error = exit.cause.reasons.find((reason) => reason._tag === "Fail")?.error
    if (error instanceof UnreadableState) {
      yield* stopUnreadable(server, error)
      return
    }
    if (error?._tag === "BackendError" && error.reason._tag === "Closed" && (yield* isClosed(server.tenant))) {
      stop(server, "the store was closed")
      return yield* logWarning(`${server.name}: stopping because the store was closed`)
    }
    consumer.workClass = "retry"
    yield* supervisor.recover(exit.cause, { report: stopAfterLastRestart(server, exit.cause), delayMillis: Infinity })
  }
})

/**
 * Returns the scheduling class of the next batch, which decides its share of the CPU and the store. A watch does not
 * say what was enqueued, so a started server expects a call if its latest messages included one.
 */
const nextClass = ({ workClass }: ConsumerState, batch: BatchResult): SharedClass => {
  if (batch._tag !== "Processed") return workClass === "retry" ? "background" : workClass
  return batch.applied.some(({ delivery }) => delivery.input.caller !== undefined) ? "call" : "background"
}

const stopAfterLastRestart = (server: ServerInstance, cause: Cause.Cause<unknown>): Effect.Effect<void> =>
  Effect.suspend(() => {
    const error = Cause.squash(cause)
    return logFinalFailure({
      name: "StoppedServer",
      text:
        `${server.name}: the restart schedule is exhausted; stopping the consumer. Fix the cause of the crashes and start the server again`,
      ids: serverIdentity(server),
      cause: error instanceof HandlerCrash ? error.cause : cause
    })
  }).pipe(
    Effect.andThen(Effect.sync(() => {
      record(server, server.metrics.consumersEnded, 1)
      stop(server, "the consumer crashed and its restart schedule is exhausted")
    }))
  )

const delayAfterWatchFailure = (server: ServerInstance, error: BackendError): Effect.Effect<unknown> =>
  Effect.andThen(
    logWarning(`${server.name}: a watch on the store failed; polling the queue again`, error),
    Effect.raceFirst(sleepWithJitter(WATCH_RETRY_MILLIS), Deferred.await(server.ended))
  )
