/**
 * The consumer: takes batches off the queue, commits, runs their actions and locked handlers, and waits for more.
 *
 * Owner: one fiber a running server. It ends with the handle, which waits for it (`shutdown.ts`): a batch that began is
 * committed and its actions run before the scope closes (rule R25).
 *
 * 1. A crash writes nothing of its batch. The attempt of the message that crashed is counted before the next batch, which
 *    finds it so (`mending/failures.ts`, `batch.ts`).
 * 2. A batch that is too large or too slow to commit is halved, down to one message, which is then charged. So is one
 *    that conflicts again and again with what comes past the queue, and nobody is charged: shorter ones get through.
 * 3. A crash restarts the consumer under its schedule, which starts over after each commit; when the schedule ends,
 *    the handle stops and says so (rule R13).
 *    A locked handler that dies counts as one, and its message has been put back by then (`lockedHandler.ts`).
 *    So does one that meets a full queue, and nobody is charged for that.
 * 4. A state that cannot be read stops the handle (rule R16), and so does a state that is gone (rule R26), and a
 *    store that is closed.
 * 5. Nothing ends in silence: whatever else ends the consumer is logged and counted, and ends the handle.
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
import { stopKilled, isEnded, type ServerInstance, stop, stopUnreadable, UnreadableState } from "../dispatch/instance.ts"
import { HandlerCrash } from "../dispatch/invoke.ts"
import { record, recordRetry } from "../dispatch/metrics.ts"
import { LogBuffer } from "../dispatch/purity.ts"
import { reportDeadLetter, recordDeliveryFailure, isCausedByMessage } from "../recovery/attempts.ts"
import { sweepStaleCalls } from "../recovery/staleCalls.ts"
import { serverIdentity } from "../storage/layout.ts"
import { type BatchResult, batchBody, type ConsumerState } from "./batch.ts"
import { type AcquiredLock, runLocked } from "./lockedHandler.ts"

/** How the consumer comes back after a crash: quickly at first, never more often than every 30 seconds in the end. */
export const defaultRestartSchedule: Schedule.Schedule<unknown, unknown> = Schedule.min([
  Schedule.exponential("50 millis"),
  Schedule.spaced("30 seconds")
])

/** How long a consumer waits before it looks again, when the store cannot tell it of changes. */
const WATCH_RETRY_MILLIS = 500

/** A batch that lost to others so often in a row is too long for the times between them. */
const MAX_CONFLICTS = 2

/** Between two sweeps of one consumer; each is a small transaction, and nothing depends on its hour. */
const STALE_CALL_SWEEP_MILLIS = 10 * 60_000

type IdleResult = Extract<BatchResult, { _tag: "Idle" }>

/** A locked handler died, and its message has been put back: the consumer goes on after a pause (3). */
class LockedHandlerCrash {
  readonly _tag = "LockedHandlerCrash"
  readonly cause: Cause.Cause<unknown>
  constructor(cause: Cause.Cause<unknown>) {
    this.cause = cause
  }
}

/** Runs the locked section of a lock that a batch acquired, or lets somebody run it. */
type RunLockedSection<E> = (acquired: AcquiredLock) => Effect.Effect<void, BackendError | UnreadableState | E>

/**
 * How a consumer, or a host, begins with a server. A host is woken for timers, and measures a queue that keeps it busy: a
 * server that wakes for one message reads nothing for either.
 */
export const makeConsumerState = (server: ServerInstance, nowMillis = 0): ConsumerState => ({
  batchLimit: server.options.consumeK,
  mayClearMarker: true,
  lockPermit: undefined,
  anewMillis: -Infinity,
  timers: { dueMillis: server.isHosted ? Infinity : 0, checkedMillis: nowMillis },
  items: [],
  currentIndex: 0,
  queueMeasuredMillis: nowMillis,
  logs: LogBuffer.none,
  undecodableWait: undefined,
  observedLock: undefined
})

/** One turn: a batch, its actions, its lock. Succeeds with what the batch came to. */
export const runTurn = <E = never>(
  server: ServerInstance,
  consumer: ConsumerState,
  runSection: RunLockedSection<E>
): Effect.Effect<BatchResult, HandlerCrash | UnreadableState | BackendError | E> => {
  consumer.items = []
  const run = transact(server.tenant, batchBody(server, consumer), {
    onRetry: (error, attempts) => {
      const { _tag } = error.reason
      // whoever pushes again and again must not be met again and again
      if (_tag === "Conflict") consumer.mayClearMarker = false
      if (_tag === "TransactionTooOld" || _tag === "Conflict" && attempts > MAX_CONFLICTS) consumer.batchLimit = halveBatchLimit(consumer)
      consumer.items = []
      recordRetry(server, error)
    }
  })
  return Effect.flatMap(
    traced(run, "DgenServer.consume", () => ({ attributes: serverIdentity(server) })),
    (batch): Effect.Effect<BatchResult, BackendError | UnreadableState | E> => {
      switch (batch._tag) {
        case "Continue":
          return Effect.as(batch.deadLetter === undefined ? Effect.void : reportDeadLetter(server, batch.deadLetter), batch)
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

/** Says once why the consumer leaves its first message alone. */
const logUndecodableOnce = (server: ServerInstance, consumer: ConsumerState, { undecodable }: IdleResult): Effect.Effect<void> => {
  const { undecodableWait } = consumer
  if (undecodable === undefined || undecodableWait === undefined || undecodableWait.isLogged) return Effect.void
  undecodableWait.isLogged = true
  const subject = undecodable.tag === undefined ? "a message" : `"${undecodable.tag}"`
  return logWarning(`${server.name}: this version cannot read ${subject}, and waits for one that can: ${undecodable.problem}`)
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

/** What a failed batch says about its messages and the next batch (1, 2). */
const recordFailure = (server: ServerInstance, consumer: ConsumerState, error: HandlerCrash | BackendError): Effect.Effect<void, BackendError> => {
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

/** Runs a locked section; one whose handler died is a crash of the consumer (3). */
const runLockedSection = (server: ServerInstance, acquired: AcquiredLock): Effect.Effect<void, BackendError | LockedHandlerCrash | UnreadableState> =>
  Effect.flatMap(
    runLocked(server, acquired),
    (result) => result._tag === "Crashed" ? Effect.fail(new LockedHandlerCrash(result.cause)) : Effect.void
  )

/** Ends the watches of a batch that had nothing to do. */
export const cancelWatches = ({ extraWatch, watch }: IdleResult): void => {
  watch.cancel()
  extraWatch?.cancel()
}

/** A turn, and the wait after it if there was nothing to do; the watch ends with it, also where an interruption came before the wait. */
const turnAndWait = (server: ServerInstance, consumer: ConsumerState, wait: (batch: IdleResult) => Effect.Effect<void>) =>
  Effect.uninterruptibleMask((restore) =>
    Effect.tap(Effect.exit(runTurn(server, consumer, (acquired) => runLockedSection(server, acquired))), (exit) => {
      if (Exit.isFailure(exit)) return Effect.void
      if (exit.value._tag === "Killed") stopKilled(server)
      if (exit.value._tag !== "Idle") return Effect.void
      return Effect.ensuring(restore(wait(exit.value)), Effect.sync(() => cancelWatches(exit.value as IdleResult)))
    })
  )

/** The consumer of a server: an end of it that nobody foresaw ends the handle, which says so (5). */
export const consume = (server: ServerInstance): Effect.Effect<void> =>
  Effect.catchCause(consumerLoop(server), (cause) =>
    Effect.andThen(
      Effect.sync(() => stop(server, `its consumer ended unexpectedly: ${formatCause(cause)}`)),
      reportInternalError("consumer", `${server.name}: the consumer ended unexpectedly, and the handle with it`, cause)
    ))

/** The consumer's life: turns, and its restarts (3). Ends when the handle ends. */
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
      if (server.inFlightEnqueues !== undefined && exit.value._tag === "Processed" && exit.value.isDrained) yield* server.inFlightEnqueues.awaitNext
      // most turns follow a success, and a schedule that has not begun starts nowhere else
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
      stop(server, "its store was closed")
      return yield* logWarning(`${server.name}: stops, because its store was closed`)
    }
    // what a locked handler died of has been logged and counted
    if (!(error instanceof LockedHandlerCrash)) yield* handleTurnFailure(server, consumer, exit.cause)
    hasRestarted = true
    const pause = Effect.raceFirst(step(Cause.squash(exit.cause)), Deferred.await(server.ended))
    const pauseExit = yield* Effect.exit(pause)
    if (Exit.isFailure(pauseExit) && !Cause.hasInterruptsOnly(pauseExit.cause)) yield* stopAfterLastRestart(server)
  }
})

/** Tells of a turn that failed, and learns from it (1, 2). */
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
      `${server.name}: ${subject} crashed, the consumer restarts`,
      error instanceof HandlerCrash ? error.cause : cause
    )
    : logWarning(`${server.name}: ${subject} waits for room: ${queueFull.message}`)
  if (error === undefined) return log
  return Effect.andThen(
    log,
    Effect.catch(
      Effect.uninterruptible(recordFailure(server, consumer, error)),
      (failure) => logWarning(`${server.name}: a failed attempt could not be counted`, failure)
    )
  )
}

/** What was under way: the message that the store refused is named like one whose handler died. */
const describeFailedOperation = (consumer: ConsumerState, error: HandlerCrash | BackendError): string => {
  if (error instanceof HandlerCrash) return error.description
  const failedItem = isCausedByMessage(error) ? consumer.items[consumer.currentIndex] : undefined
  const envelope = failedItem && Result.getOrUndefined(Envelopes.decode(failedItem.message))
  return envelope === undefined ? "consuming" : `handling "${envelope.tag}"`
}

const stopAfterLastRestart = (server: ServerInstance): Effect.Effect<void> =>
  logError(`${server.name}: the restart schedule has ended, the consumer stops`).pipe(
    Effect.andThen(Effect.sync(() => {
      record(server, server.metrics.consumersEnded, 1)
      stop(server, "the consumer crashed and its restart schedule has ended")
    }))
  )

/** Waits for the key to change, for the time that is due, or for the handle's end. */
const waitForWork = (server: ServerInstance, { extraWatch, dueMillis, watch }: IdleResult): Effect.Effect<void> => {
  if (isEnded(server)) return Effect.void
  server.wakeIdle = watch.wake
  return Effect.catch(
    extraWatch === undefined
      ? awaitWatch(server.tenant, watch, dueMillis)
      : Effect.raceFirst(awaitWatch(server.tenant, watch, dueMillis), awaitWatch(server.tenant, extraWatch)),
    (error) =>
      Effect.andThen(
        logWarning(`${server.name}: watching the store failed, looking again`, error),
        Effect.raceFirst(Effect.sleep(WATCH_RETRY_MILLIS), Deferred.await(server.ended))
      )
  )
}
