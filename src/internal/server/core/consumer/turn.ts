/**
 * Runs a turn: the transaction of one batch of queued messages, then their actions, and then the locked handler if a
 * message has acquired the lock. One bad message fails its whole batch. This module finds that message, so that the
 * others are not blamed and dead-lettered. `core/deadLetters/policy.ts` decides what happens to it.
 *
 * 1. A batch that crashes writes nothing. The failed delivery attempt is recorded before the next batch reads the
 *    message (`core/deadLetters/attempts.ts`, `batch.ts`). A _blocked_ message, one held up by an outside condition
 *    such as a full queue, fails the batch too, but no failed delivery attempt is recorded.
 * 2. A batch that exceeds a limit runs again with fewer messages, because the earlier messages may have used up that
 *    limit. Only a message that fails as the first of its batch then gets a failed delivery attempt. A host that adapts
 *    the size of its batches, because `consumeK` does not fix it, treats every crash in that way. A batch that keeps
 *    conflicting is halved, because shorter batches conflict less. If its transaction gives up, no message has failed,
 *    and the next turn continues.
 */
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import { logError, logWarning } from "../../../base/telemetry/logging.ts"
import { traced } from "../../../base/telemetry/tracing.ts"
import { describeCause } from "../../../queue/itemHeader.ts"
import {
  exceedsStoreLimits,
  isCausedByTransaction,
  isConflict,
  isStoreFailure
} from "../../../store/transaction/failures/failures.ts"
import { ImpureTransaction, StrictMode } from "../../../store/transaction/guards/strictMode.ts"
import { transact } from "../../../store/transaction/retries/retryLoop.ts"
import { HandlerTimeout } from "../../definition/errors/errors.ts"
import { record, recordRetry } from "../../definition/telemetry/metrics.ts"
import { serverIdentity } from "../../storage/layout/layout.ts"
import { runActions } from "../actions/actions.ts"
import { rememberCrash } from "../client/recentCrashes.ts"
import { recordDeliveryFailure, reportDeadLetter } from "../deadLetters/attempts.ts"
import { isImpure } from "../deadLetters/impureMessages.ts"
import { type Failure, judgeFailure, type Verdict } from "../deadLetters/policy.ts"
import { hasRejectedData } from "../handlers/backpressure.ts"
import { HandlerCrash } from "../handlers/invoke.ts"
import type { ServerInstance, UnreadableState } from "../instance/instance.ts"
import { runWhileLocked } from "../locks/lockExpiry.ts"
import { nextBatchSize, shorterBatchSize } from "../pipeline/batchSize.ts"
import type { AcquiredLock } from "../pipeline/model.ts"
import { batchBody } from "./batch.ts"
import type { BatchResult, ConsumerState } from "./consumerState.ts"
import { recordWaitingTurn } from "./waitingTurns.ts"

/**
 * Number of transaction attempts after which each further conflict halves the batch. The server's other writers have backed off
 * by then (`reservation.ts`), so the likely cause is a key that one of the handlers reads.
 */
const MAX_CONFLICTS = 6

type TurnFailure = HandlerCrash | BackendError

type IdleResult = Extract<BatchResult, { _tag: "Idle" }>

/** Runs the locked handler for a lock that a batch has acquired, and releases that lock. */
type RunLockedHandler<E> = (acquired: AcquiredLock) => Effect.Effect<void, BackendError | UnreadableState | E>

/** Runs one turn: a batch, then its actions, then its locked handler. Returns the result of the batch. */
export const runTurn = <E = never>(
  server: ServerInstance,
  consumer: ConsumerState,
  runLockedHandler: RunLockedHandler<E>
): Effect.Effect<BatchResult, HandlerCrash | UnreadableState | BackendError | E> => {
  const transaction = transactBatch(server, consumer)
  const checked = Context.get(server.context, StrictMode) ? crashIfImpure(consumer, transaction) : transaction
  const batch = Effect.catch(server.mutex.run(checked), (error) => shortenBatchOrFail(server, consumer, error))
  return Effect.flatMap(
    // A consumer outlives the span in which it started, so it must inherit neither its trace nor its sampling.
    traced(
      batch,
      () => ({ name: `consume ${server.definition.name}`, root: true, attributes: serverIdentity(server) })
    ),
    (result) => Effect.as(afterCommit(server, consumer, result, runLockedHandler), result)
  )
}

const transactBatch = (server: ServerInstance, consumer: ConsumerState) => {
  resetProgress(consumer)
  return transact(server.tenant, batchBody(server, consumer), {
    runsUserCode: true,
    workClass: consumer.workClass,
    onWait: (slot) => recordWaitingTurn(server, slot),
    onRetry: (error, attempts) => prepareRetry(server, consumer, error, attempts)
  })
}

const resetProgress = (consumer: ConsumerState): void => {
  consumer.items = []
  consumer.input = undefined
  consumer.startedCount = 0
}

/** Makes the next transaction attempt of a batch less likely to fail. */
const prepareRetry = (server: ServerInstance, consumer: ConsumerState, error: BackendError, attempts: number): void => {
  const { _tag } = error.reason
  const keepsConflicting = _tag === "Conflict" && attempts > MAX_CONFLICTS
  if (_tag === "TransactionTooOld" || keepsConflicting) {
    consumer.batchLimit = Math.max(1, Math.floor(consumer.startedCount / 2))
  }
  resetProgress(consumer)
  recordRetry(server, error)
}

/** Lets the next turn run a failed batch with fewer messages, if that can help. */
const shortenBatchOrFail = (
  server: ServerInstance,
  consumer: ConsumerState,
  error: TurnFailure | UnreadableState
): Effect.Effect<BatchResult, TurnFailure | UnreadableState> => {
  // After a conflict, `prepareRetry` has already chosen the size of the next batch.
  if (isConflict(error)) return Effect.succeed({ _tag: "Continue", deadLetter: undefined })
  if (canBlameAtOnce(server, consumer, error)) return Effect.fail(error)
  const size = shorterBatchSize(consumer, error)
  if (size === undefined) return Effect.fail(error)
  consumer.batchLimit = size
  return Effect.succeed({ _tag: "Continue", deadLetter: undefined })
}

/** Runs the part of a turn that follows its transaction. */
const afterCommit = <E>(
  server: ServerInstance,
  consumer: ConsumerState,
  batch: BatchResult,
  runLockedHandler: RunLockedHandler<E>
): Effect.Effect<void, BackendError | UnreadableState | E> => {
  consumer.hasStoreFailed = false
  consumer.releaseAttempt()
  if (batch._tag !== "Processed" || batch.acquired === undefined) consumer.lockPermit?.release()
  switch (batch._tag) {
    case "Processed":
      consumer.batchLimit = nextBatchLimit(server, consumer, batch.applied.length)
      return runSideEffects(server, batch, runLockedHandler)
    case "Continue":
      return reportDeadLetter(server, batch.deadLetter)
    case "Idle":
      return logUndecodableOnce(server, consumer, batch)
    default:
      return Effect.void
  }
}

/**
 * Strict mode runs a batch twice and compares the writes. This makes a difference a crash, so that shorter batches find
 * the message that is at fault.
 */
const crashIfImpure = <A, E>(consumer: ConsumerState, transaction: Effect.Effect<A, E>) =>
  Effect.catchDefect(transaction, (defect) =>
    isInstanceOf(defect, ImpureTransaction)
      ? Effect.fail(new HandlerCrash(consumer.tag, Cause.die(defect)))
      : Effect.die(defect))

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
    `${server.name}: cannot decode ${subject}. The queue waits for a compatible version of the application:`,
    undecodable.problem
  )
}

/** Returns the number of messages to read for the next batch. */
const nextBatchLimit = ({ options }: ServerInstance, { batchLimit, items }: ConsumerState, count: number): number =>
  options.isAdaptive ? nextBatchSize(batchLimit, items.length, count) : Math.min(options.consumeK, 2 * batchLimit)

/**
 * Returns whether a crash is recorded at once against the message that was running, which needs a fixed batch size.
 * Otherwise the earlier messages first commit in a shorter batch. They also do so:
 *
 * - if the failure came after the last handler (`isFinishing`), so that any message may be at fault;
 * - after a timeout, or if a limit or an index has rejected the data, because they may have caused that;
 * - if the message is blocked or its handler has tried a side effect, because its wait must not delay them.
 */
const canBlameAtOnce = (
  server: ServerInstance,
  { isFinishing }: ConsumerState,
  error: HandlerCrash | UnreadableState | BackendError
): boolean => {
  if (server.options.isAdaptive || isFinishing) return false
  if (error._tag !== "Crash" || error.blockage !== undefined || isImpure(error.cause)) return false
  return !isInstanceOf(Cause.squash(error.cause), HandlerTimeout) && !hasRejectedData(error.cause)
}

/** Runs the actions of a committed batch, and then its locked handler. Actions receive the state after the batch. */
const runSideEffects = <E>(
  server: ServerInstance,
  { acquired, applied }: Extract<BatchResult, { _tag: "Processed" }>,
  runLockedHandler: RunLockedHandler<E>
): Effect.Effect<void, BackendError | UnreadableState | E> => {
  record(server, server.metrics.batchSize, applied.length)
  const steps: Array<Effect.Effect<void>> = []
  for (const { actions, delivery, handled } of applied) {
    if (actions.ordinary.length === 0) continue
    const { input } = delivery
    const message = { id: input.id, tag: input.message.tag, span: handled!.span, requests: actions.ordinary }
    steps.push(runActions(server, message, applied.at(-1)!.state))
  }
  if (steps.length === 0) return acquired === undefined ? Effect.void : runLockedHandler(acquired)
  const run = Effect.all(steps, { discard: true })
  if (acquired === undefined) return run
  return Effect.flatMap(
    runWhileLocked(server, acquired, run),
    (isHeld) => isHeld ? runLockedHandler(acquired) : Effect.void
  )
}

/** Returns the message that the latest batch started last, or its first message if it failed earlier. */
export const failedItem = ({ items, startedCount }: ConsumerState) => items.at(Math.max(0, startedCount - 1))

type TurnCause = Cause.Cause<TurnFailure | UnreadableState>

const findError = (cause: TurnCause) => cause.reasons.find(Cause.isFailReason)?.error as TurnFailure | undefined

/** Returns the verdict on the message of a failed turn, or `undefined` if the turn has died of an internal error. */
export const judgeTurn = (server: ServerInstance, consumer: ConsumerState, cause: TurnCause): Verdict | undefined => {
  const error = findError(cause)
  if (error === undefined) return undefined
  const failure: Failure = error._tag === "Crash"
    ? { _tag: "Crash", cause: error.cause }
    : { _tag: "Transaction", error, progress: consumer }
  const { attempts = 0, crashes } = failedItem(consumer) ?? {}
  // An undecodable message has no `input`.
  const isInCallHandler = consumer.input?.message.kind === "call"
  return judgeFailure(server.options, { place: "queue", attempts, crashes, isInCallHandler }, failure)
}

/**
 * Stores the error of a failed batch with its message, and counts a delivery attempt if the message is at fault. A
 * failure of the store is not recorded.
 */
const recordFailure = (
  server: ServerInstance,
  consumer: ConsumerState,
  error: TurnFailure,
  verdict: Verdict,
  delayMillis: number
): Effect.Effect<void, BackendError> => {
  consumer.logs.flush()
  const item = failedItem(consumer)
  if (item === undefined) return Effect.void
  if (error._tag === "BackendError" && !exceedsStoreLimits(error)) return Effect.void
  const cause = error._tag === "Crash" ? error.cause : Cause.die(error)
  return recordDeliveryFailure(server, item, { error: describeCause(cause), verdict, delayMillis })
}

/** Logs a failed turn and records the failure. The next turn follows after `delayMillis`. Returns false if recording fails. */
export const handleTurnFailure = (
  server: ServerInstance,
  consumer: ConsumerState,
  cause: TurnCause,
  verdict: Verdict | undefined,
  delayMillis: number
): Effect.Effect<boolean> => {
  const error = findError(cause)
  consumer.hasStoreFailed = isStoreFailure(error)
  const isBlocked = verdict?.blockage !== undefined
  const isRejected = verdict?.fault === "data" && consumer.items.length > 0
  if (!isBlocked) record(server, server.metrics.outcomes[isRejected ? "rejected" : "crash"], 1)
  if (!isBlocked && !consumer.hasStoreFailed) {
    rememberCrash(server, describeFailedOperation(consumer, error), delayMillis)
  }
  // The dead letter of a rejected message is logged with its cause.
  const log = isRejected ? Effect.void : logTurnFailure(server, consumer, cause, verdict)
  if (error === undefined || verdict === undefined) return Effect.as(log, true)
  return Effect.andThen(
    log,
    Effect.matchEffect(Effect.uninterruptible(recordFailure(server, consumer, error, verdict, delayMillis)), {
      onSuccess: () => Effect.succeed(true),
      onFailure: (failure) =>
        Effect.as(logWarning(`${server.name}: could not record a failed delivery attempt`, failure), false)
    })
  )
}

const logTurnFailure = (
  server: ServerInstance,
  consumer: ConsumerState,
  cause: TurnCause,
  verdict: Verdict | undefined
): Effect.Effect<void> => {
  const { name } = server
  const error = findError(cause)
  const subject = describeFailedOperation(consumer, error)
  const blockage = verdict?.blockage
  if (blockage !== undefined) {
    return logWarning(
      `${name}: ${subject} is blocked by ${blockage.blockedBy} and will be retried:`,
      blockage.error.message
    )
  }
  const consequence = verdict?.fate === "awaitFix"
    ? "the message blocks the queue, and is not retried until you deploy a fix or run `messages retry`"
    : "restarting the consumer"
  return logError(`${name}: ${subject} crashed; ${consequence}`, error instanceof HandlerCrash ? error.cause : cause)
}

/**
 * Describes the failed operation for a log line. Names the message if its handler crashed or the store rejected its
 * writes.
 */
const describeFailedOperation = (consumer: ConsumerState, error: TurnFailure | undefined): string => {
  if (error === undefined) return "consuming"
  if (error instanceof HandlerCrash) return error.description
  return isCausedByTransaction(error) && consumer.startedCount > 0 ? `handling "${consumer.tag}"` : "consuming"
}
