/**
 * The consumer loop. It commits a batch, runs the batch's actions and locked handler, and waits when the queue is
 * empty.
 *
 * Owner: one fiber per running server. The fiber ends when the handle stops, and shutdown waits for it (`shutdown.ts`).
 * A batch that has started therefore commits and runs its actions before the scope closes (rule R25).
 *
 * 1. A batch that crashes writes nothing. The failed delivery attempt is recorded before the next batch reads the
 *    message (`recovery/attempts.ts`, `batch.ts`).
 * 2. A batch that is too large or too slow to commit is halved. If a single message still fails, it gets a failed
 *    delivery attempt. A batch that repeatedly conflicts with out-of-band messages is also halved, because shorter
 *    batches conflict less, but no failed delivery attempt is recorded.
 * 3. After a crash, the consumer restarts according to its restart schedule, which is reset by each commit. When the
 *    schedule is exhausted, the handle stops and an error is logged (rule R13). A crash of a locked handler also causes
 *    a restart, after its message has been requeued (`lockedHandler.ts`). A handler that casts to a full queue causes a
 *    restart too, but no failed delivery attempt is recorded.
 * 4. The handle stops if the state is unreadable (rule R16), the state was deleted (rule R26), or the store is closed.
 * 5. The consumer never ends silently. Any other failure is logged, is counted as an internal error, and stops the
 *    handle.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Result from "effect/Result"
import * as Schedule from "effect/Schedule"
import type { BackendError } from "../../../BackendError.ts"
import { formatCause } from "../../diagnostics/formatError.ts"
import * as Envelopes from "../../queue/envelope.ts"
import { reportInternalError } from "../../telemetry/defects.ts"
import { logError, logWarning } from "../../telemetry/logging.ts"
import { traced } from "../../telemetry/tracing.ts"
import { isClosed } from "../../tenant/lifetime.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { awaitWatch } from "../../transaction/watch.ts"
import { runActions } from "../dispatch/actions.ts"
import {
  isEnded,
  type ServerInstance,
  stop,
  stopKilled,
  stopUnreadable,
  UnreadableState
} from "../dispatch/instance.ts"
import { HandlerCrash } from "../dispatch/invoke.ts"
import { record, recordRetry } from "../dispatch/metrics.ts"
import { LogBuffer } from "../dispatch/purity.ts"
import { isCausedByMessage, recordDeliveryFailure, reportDeadLetter } from "../recovery/attempts.ts"
import { sweepStaleCalls } from "../recovery/staleCalls.ts"
import { serverIdentity } from "../storage/layout.ts"
import { batchBody } from "./batch.ts"
import type { BatchResult, ConsumerState } from "./consumerState.ts"
import { type AcquiredLock, runLocked } from "./lockedHandler.ts"

/** The default restart schedule: exponential backoff from 50 ms, capped at 30 seconds. */
export const defaultRestartSchedule: Schedule.Schedule<unknown, unknown> = Schedule.min([
  Schedule.exponential("50 millis"),
  Schedule.spaced("30 seconds")
])

/** Delay before the consumer reads the queue again after a watch has failed. */
const WATCH_RETRY_MILLIS = 500

/** Number of transaction attempts after which each further conflict halves the batch. */
const MAX_CONFLICTS = 2

/** Interval between a consumer's sweeps for stale calls. A sweep is one small transaction and need not be punctual. */
const STALE_CALL_SWEEP_MILLIS = 10 * 60_000

type IdleResult = Extract<BatchResult, { _tag: "Idle" }>

/** A locked handler crashed and its message was requeued. The consumer restarts after a pause (invariant 3). */
class LockedHandlerCrash {
  readonly _tag = "LockedHandlerCrash"
  readonly cause: Cause.Cause<unknown>
  constructor(cause: Cause.Cause<unknown>) {
    this.cause = cause
  }
}

/** Runs or forks the locked section for a lock that a batch acquired. */
type RunLockedSection<E> = (acquired: AcquiredLock) => Effect.Effect<void, BackendError | UnreadableState | E>

/**
 * Returns the initial consumer state for a server. For a hosted server, the first timer check and the first queue
 * length measurement are postponed: alarms report its due timers, and only queues that stay busy are measured. A server
 * that is activated for one message therefore skips those reads.
 */
export const makeConsumerState = (server: ServerInstance, nowMillis = 0): ConsumerState => ({
  batchLimit: server.options.consumeK,
  mayClearMarker: true,
  lockPermit: undefined,
  rescheduledMillis: -Infinity,
  timers: { dueMillis: server.isHosted ? Infinity : 0, checkedMillis: nowMillis },
  items: [],
  currentIndex: 0,
  queueMeasuredMillis: nowMillis,
  logs: LogBuffer.none,
  undecodableWait: undefined,
  observedLock: undefined
})

/** Runs one turn: a batch, then its actions, then its locked section. Returns the result of the batch. */
export const runTurn = <E = never>(
  server: ServerInstance,
  consumer: ConsumerState,
  runSection: RunLockedSection<E>
): Effect.Effect<BatchResult, HandlerCrash | UnreadableState | BackendError | E> => {
  consumer.items = []
  const run = transact(server.tenant, batchBody(server, consumer), {
    onRetry: (error, attempts) => {
      const { _tag } = error.reason
      // Clearing the ready marker conflicts with concurrent enqueues. Skip it on the retry, so that a busy producer
      // cannot starve the batch.
      if (_tag === "Conflict") consumer.mayClearMarker = false
      if (_tag === "TransactionTooOld" || _tag === "Conflict" && attempts > MAX_CONFLICTS) {
        consumer.batchLimit = halveBatchLimit(consumer)
      }
      consumer.items = []
      recordRetry(server, error)
    }
  })
  return Effect.flatMap(
    traced(run, "DgenServer.consume", () => ({ attributes: serverIdentity(server) })),
    (batch): Effect.Effect<BatchResult, BackendError | UnreadableState | E> => {
      switch (batch._tag) {
        case "Continue":
          return Effect.as(
            batch.deadLetter === undefined ? Effect.void : reportDeadLetter(server, batch.deadLetter),
            batch
          )
        case "Idle":
          return Effect.as(logUndecodableOnce(server, consumer, batch), batch)
        case "Processed":
          consumer.batchLimit = Math.min(server.options.consumeK, Math.max(1, consumer.batchLimit * 2))
          return Effect.as(afterBatch(server, batch, runSection), batch)
        default:
          return Effect.succeed(batch)
      }
    }
  )
}

/** Logs a warning, once per message, when an undecodable message blocks the queue. */
const logUndecodableOnce = (
  server: ServerInstance,
  consumer: ConsumerState,
  { undecodable }: IdleResult
): Effect.Effect<void> => {
  const { undecodableWait } = consumer
  if (undecodable === undefined || undecodableWait === undefined || undecodableWait.isLogged) return Effect.void
  undecodableWait.isLogged = true
  const subject = undecodable.tag === undefined ? "a message" : `"${undecodable.tag}"`
  return logWarning(
    `${server.name}: cannot decode ${subject}. The queue waits for a compatible version of the application: ${undecodable.problem}`
  )
}

const afterBatch = <E>(
  server: ServerInstance,
  batch: Extract<BatchResult, { _tag: "Processed" }>,
  runSection: RunLockedSection<E>
): Effect.Effect<void, BackendError | UnreadableState | E> => {
  record(server, server.metrics.batchSize, batch.count)
  return Effect.andThen(
    runActions(server, batch.actions, batch.state),
    batch.acquired === undefined ? Effect.void : runSection(batch.acquired)
  )
}

const halveBatchLimit = (consumer: ConsumerState): number => Math.max(1, Math.floor(consumer.items.length / 2))

/**
 * Handles a failed batch (invariants 1, 2). If one message caused the failure, records a failed delivery attempt for
 * that message. Halves the batch limit if the batch was too large or too slow, or if a crash cannot be attributed to
 * one message.
 */
const recordFailure = (
  server: ServerInstance,
  consumer: ConsumerState,
  error: HandlerCrash | BackendError
): Effect.Effect<void, BackendError> => {
  const [first] = consumer.items
  const onlyItem = consumer.items.length === 1 ? first : undefined
  if (error._tag === "BackendError") {
    const { _tag } = error.reason
    if (_tag !== "TransactionTooLarge" && _tag !== "TransactionTooOld") {
      const failedItem = isCausedByMessage(error) ? consumer.items[consumer.currentIndex] : undefined
      consumer.logs.flush()
      return failedItem === undefined ? Effect.void : recordDeliveryFailure(server, failedItem, error.message)
    }
    consumer.batchLimit = halveBatchLimit(consumer)
    if (onlyItem === undefined) return Effect.void
    consumer.logs.flush()
    return recordDeliveryFailure(server, onlyItem, error.message)
  }
  error.logs.flush()
  if (error.queueFull !== undefined) return Effect.void
  const failedItem = error.index === undefined ? onlyItem : consumer.items[error.index]
  if (failedItem !== undefined) return recordDeliveryFailure(server, failedItem, formatCause(error.cause))
  consumer.batchLimit = halveBatchLimit(consumer)
  return Effect.void
}

/** Runs a locked section and turns a crash of its handler into a crash of the consumer (invariant 3). */
const runLockedSection = (
  server: ServerInstance,
  acquired: AcquiredLock
): Effect.Effect<void, BackendError | LockedHandlerCrash | UnreadableState> =>
  Effect.flatMap(
    runLocked(server, acquired),
    (result) => result._tag === "Crashed" ? Effect.fail(new LockedHandlerCrash(result.cause)) : Effect.void
  )

export const cancelWatches = ({ extraWatch, watch }: IdleResult): void => {
  watch.cancel()
  extraWatch?.cancel()
}

/**
 * Runs a turn, and waits if there was no work. The turn's watches are always cancelled, even if the fiber is
 * interrupted before the wait starts.
 */
const turnAndWait = (
  server: ServerInstance,
  consumer: ConsumerState,
  wait: (batch: IdleResult) => Effect.Effect<void>
) =>
  Effect.uninterruptibleMask((restore) =>
    Effect.tap(Effect.exit(runTurn(server, consumer, (acquired) => runLockedSection(server, acquired))), (exit) => {
      if (Exit.isFailure(exit)) return Effect.void
      if (exit.value._tag === "Killed") stopKilled(server)
      if (exit.value._tag !== "Idle") return Effect.void
      return Effect.ensuring(restore(wait(exit.value)), Effect.sync(() => cancelWatches(exit.value as IdleResult)))
    })
  )

/** Runs a server's consumer. An internal error is reported and stops the handle (invariant 5). */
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

/** Runs turns until the handle stops, and restarts after crashes (invariant 3). */
const consumerLoop = Effect.fnUntraced(function*(server: ServerInstance) {
  const consumer = makeConsumerState(server)
  const restart = server.options.restart ?? defaultRestartSchedule
  const clock = yield* Clock.Clock
  let sweptMillis = clock.currentTimeMillisUnsafe()
  const onIdle = (batch: IdleResult) =>
    Effect.suspend(() => {
      if (clock.currentTimeMillisUnsafe() - sweptMillis <= STALE_CALL_SWEEP_MILLIS) return waitForWork(server, batch)
      sweptMillis = clock.currentTimeMillisUnsafe()
      return Effect.andThen(sweepStaleCalls(server), waitForWork(server, batch))
    })
  let step = yield* Schedule.toStepWithSleep(restart)
  let hasRestarted = false
  while (!isEnded(server)) {
    const exit = yield* turnAndWait(server, consumer, onIdle)
    if (Exit.isSuccess(exit)) {
      if (server.inFlightEnqueues !== undefined && exit.value._tag === "Processed" && exit.value.isDrained) {
        yield* server.inFlightEnqueues.awaitNext
      }
      // Reset the schedule only if it has advanced, which avoids an allocation in most turns.
      if (hasRestarted) step = yield* Schedule.toStepWithSleep(restart)
      hasRestarted = false
      continue
    }
    const error = exit.cause.reasons.find((reason) => reason._tag === "Fail")?.error
    if (error instanceof UnreadableState) {
      yield* stopUnreadable(server, error)
      return
    }
    if (error?._tag === "BackendError" && error.reason._tag === "Closed" && (yield* isClosed(server.tenant.backend))) {
      stop(server, "the store was closed")
      return yield* logWarning(`${server.name}: stopping because the store was closed`)
    }
    // The crash of a locked handler has already been logged and counted.
    if (!(error instanceof LockedHandlerCrash)) yield* handleTurnFailure(server, consumer, exit.cause)
    hasRestarted = true
    const pause = Effect.raceFirst(step(Cause.squash(exit.cause)), Deferred.await(server.ended))
    const pauseExit = yield* Effect.exit(pause)
    if (Exit.isFailure(pauseExit) && !Cause.hasInterruptsOnly(pauseExit.cause)) yield* stopAfterLastRestart(server)
  }
})

/** Logs a failed turn and records the failure (invariants 1, 2). */
export const handleTurnFailure = (
  server: ServerInstance,
  consumer: ConsumerState,
  cause: Cause.Cause<HandlerCrash | LockedHandlerCrash | UnreadableState | BackendError>
): Effect.Effect<void> => {
  const error = cause.reasons.find((reason) => reason._tag === "Fail")?.error as HandlerCrash | BackendError | undefined
  const queueFull = error instanceof HandlerCrash ? error.queueFull : undefined
  if (queueFull === undefined) record(server, server.metrics.outcome("crash"), 1)
  const subject = error === undefined ? "consuming" : describeFailedOperation(consumer, error)
  const log = queueFull === undefined
    ? logError(
      `${server.name}: ${subject} crashed; restarting the consumer`,
      error instanceof HandlerCrash ? error.cause : cause
    )
    : logWarning(`${server.name}: ${subject} is blocked by a full queue and will be retried: ${queueFull.message}`)
  if (error === undefined) return log
  return Effect.andThen(
    log,
    Effect.catch(
      Effect.uninterruptible(recordFailure(server, consumer, error)),
      (failure) => logWarning(`${server.name}: could not record a failed delivery attempt`, failure)
    )
  )
}

/**
 * Describes the failed operation for a log line. Names the message if its handler crashed or the store rejected its
 * writes.
 */
const describeFailedOperation = (consumer: ConsumerState, error: HandlerCrash | BackendError): string => {
  if (error instanceof HandlerCrash) return error.description
  const failedItem = isCausedByMessage(error) ? consumer.items[consumer.currentIndex] : undefined
  const envelope = failedItem && Result.getOrUndefined(Envelopes.decode(failedItem.message))
  return envelope === undefined ? "consuming" : `handling "${envelope.tag}"`
}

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
