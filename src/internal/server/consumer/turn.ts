/**
 * A turn: one batch of a server, followed by the batch's actions and its locked section.
 *
 * 1. A batch that crashes writes nothing. The failed delivery attempt is recorded before the next batch reads the
 *    message (`recovery/attempts.ts`, `batch.ts`). A handler that casts to a full queue fails the batch too, but no
 *    failed delivery attempt is recorded.
 * 2. A batch that is too large or too slow to commit is halved. If a single message still fails, it gets a failed
 *    delivery attempt. A batch that repeatedly conflicts with out-of-band messages is also halved, because shorter
 *    batches conflict less, but no failed delivery attempt is recorded.
 */
import type * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import { formatCause } from "../../diagnostics/formatError.ts"
import * as Envelopes from "../../queue/envelope.ts"
import { logError, logWarning } from "../../telemetry/logging.ts"
import { traced } from "../../telemetry/tracing.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { runActions } from "../dispatch/actions.ts"
import type { ServerInstance, UnreadableState } from "../dispatch/instance.ts"
import { HandlerCrash } from "../dispatch/invoke.ts"
import { record, recordRetry } from "../dispatch/metrics.ts"
import { LogBuffer } from "../dispatch/purity.ts"
import { isCausedByMessage, recordDeliveryFailure, reportDeadLetter } from "../recovery/attempts.ts"
import { serverIdentity } from "../storage/layout.ts"
import { batchBody } from "./batch.ts"
import type { BatchResult, ConsumerState } from "./consumerState.ts"
import type { AcquiredLock } from "./lockedHandler.ts"

/** Number of transaction attempts after which each further conflict halves the batch. */
const MAX_CONFLICTS = 2

export type IdleResult = Extract<BatchResult, { _tag: "Idle" }>

/** Runs the locked section for a lock that a batch acquired. */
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

export const cancelWatches = ({ extraWatch, watch }: IdleResult): void => {
  watch.cancel()
  extraWatch?.cancel()
}

/** Logs a failed turn and records the failure (invariants 1, 2). */
export const handleTurnFailure = (
  server: ServerInstance,
  consumer: ConsumerState,
  cause: Cause.Cause<HandlerCrash | UnreadableState | BackendError>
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
