/**
 * The transaction that follows a run of a locked handler. It releases the lock, or renews it for a rerun. Invariant
 * numbers refer to `lockedHandler.ts`.
 */
import * as Cause from "effect/Cause"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import * as Schedule from "effect/Schedule"
import type * as Tracer from "effect/Tracer"
import type { BackendError } from "../../../BackendError.ts"
import type { StateError } from "../../../StateCodec.ts"
import type { Transaction } from "../../../Transaction.ts"
import { equalsBytes } from "../../../Tuple.ts"
import { formatCause } from "../../diagnostics/formatError.ts"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { logError, logWarning } from "../../telemetry/logging.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { signalKey } from "../../transaction/watch.ts"
import { setCurrentServer } from "../client/enqueue.ts"
import * as Replies from "../client/replyCodec.ts"
import { markDeferred, replyIfWaiting } from "../client/replyDelivery.ts"
import type { FinalOutcome, LockedOutcome, Message } from "../definition/model.ts"
import { findQueueFull, isBackpressure } from "../dispatch/backpressure.ts"
import {
  type HeaderChange,
  type LoadedState,
  loadState,
  save,
  type ServerInstance,
  stop,
  stopKilled,
  UnreadableState
} from "../dispatch/instance.ts"
import {
  encodeResultReply,
  HandlerCrash,
  type HandlerResult,
  type IncomingMessage,
  runHandler,
  toHandlerResult,
  unchangedResult,
  validateLockedOutcome
} from "../dispatch/invoke.ts"
import { type AttemptLogs, PureRunner } from "../dispatch/purity.ts"
import { updateIdempotencyRecord } from "../idempotency/deduplicate.ts"
import { terminate } from "../lifecycle/terminate.ts"
import { enqueueDurableActions, prepareActions } from "../outbox/enqueue.ts"
import { isCausedByMessage } from "../recovery/attempts.ts"
import { clearLockedMessage, type NewDeadLetter, requeue } from "../recovery/requeue.ts"
import type { ServerHeader, ServerLock } from "../storage/header.ts"
import { decodeHeader, writeHeader } from "../storage/state.ts"

/** Maximum number of reruns of a locked handler whose changes overlap with concurrent changes to the state. */
export const MAX_RERUNS = 5

/** A lock that this process has just acquired. */
export interface AcquiredLock {
  readonly lock: ServerLock
  readonly input: IncomingMessage
  /** The span of the message handler that acquired the lock. */
  readonly span: Tracer.AnySpan | undefined
  /** The state as of the commit that acquired the lock. */
  readonly state: unknown
  readonly version: string
}

/** The result of a locked section. */
export type LockedSectionResult =
  /** The message is finished. `crashCause` is set if the locked handler crashed and is not retried. */
  | { readonly _tag: "Completed"; readonly reply: Uint8Array | undefined; readonly crashCause: string | undefined }
  /**
   * The lock was lost, and the message was requeued or dead-lettered. `requeued` is false for an out-of-band message.
   */
  | { readonly _tag: "Fenced"; readonly requeued: boolean }
  /** The locked handler crashed, and the message was requeued or dead-lettered (invariant 4). */
  | { readonly _tag: "Crashed"; readonly cause: Cause.Cause<unknown> }
  /** The server stopped in this process. The message was requeued, unless it was an out-of-band message. */
  | { readonly _tag: "Interrupted" }
  | { readonly _tag: "Killed" }

/** The result of the release transaction. */
export type ReleaseResult =
  | { readonly _tag: "Rerun"; readonly state: unknown; readonly version: string }
  | {
    readonly _tag: "Finished"
    readonly result: LockedSectionResult
    readonly handled?: HandlerResult
    readonly deadLetter?: NewDeadLetter | undefined
    /** Set if the state could not be read. */
    readonly unreadable?: UnreadableState
  }

/** One run of a locked handler. */
export interface LockedRun {
  readonly exit: Exit.Exit<LockedOutcome, unknown>
  /** The state that was passed to the handler. */
  readonly state: unknown
  readonly version: string
  readonly isLast: boolean
  readonly attemptLogs: AttemptLogs
}

/**
 * Commits the outcome of a run. If the outcome cannot be written, releases the lock as if the handler had crashed
 * (invariant 4).
 */
export const finishLockedRun = (
  server: ServerInstance,
  acquired: AcquiredLock,
  run: LockedRun
): Effect.Effect<ReleaseResult, BackendError | UnreadableState> => {
  // Retry while the store is unavailable. Without a `lockTimeout`, no other process would break the lock, so giving up
  // would block the queue.
  const commitRelease = (exit: LockedRun["exit"]) =>
    Effect.retry(transact(server.tenant, releaseBody(server, acquired, { ...run, exit })), {
      while: (error) =>
        error._tag === "BackendError" && isTransientFailure(error) && !Deferred.isDoneUnsafe(server.graceExpired),
      schedule: Schedule.spaced(STORE_RETRY_MILLIS)
    })
  const releaseAfterCrash = (cause: Cause.Cause<unknown>) =>
    Effect.andThen(
      logCrash(server, acquired, cause),
      Effect.catchIf(
        commitRelease(Exit.failCause(cause)),
        (error) => error._tag === "Crash" || error._tag === "StateError",
        (error) => Effect.die(error)
      )
    )
  if (Exit.isFailure(run.exit)) {
    const crash = toCrashCause(acquired.input.message, run.exit.cause)
    if (crash !== undefined) return releaseAfterCrash(crash)
  }
  return Effect.catchDefect(
    Effect.catch(commitRelease(run.exit), (error) => {
      if (error._tag === "Crash") {
        error.logs.flush()
        return releaseAfterCrash(error.cause)
      }
      if (error._tag === "Unreadable") return Effect.fail(error)
      if (error._tag !== "StateError" && !exceedsStoreLimits(error)) return Effect.fail(error)
      run.attemptLogs.logs.flush()
      return releaseAfterCrash(Cause.die(error))
    }),
    (defect) => releaseAfterCrash(Cause.die(defect))
  )
}

const logCrash = (
  server: ServerInstance,
  { input, lock }: AcquiredLock,
  cause: Cause.Cause<unknown>
): Effect.Effect<void> => {
  const subject = `${server.name}: the locked handler of "${input.message.tag}"`
  const queueFull = lock.attempts === undefined ? undefined : findQueueFull(cause)
  return queueFull === undefined
    ? logError(`${subject} crashed; ${describeCrashConsequence(server, lock)}`, cause)
    : logWarning(`${subject} is blocked by a full queue; requeuing the message: ${queueFull.message}`)
}

/** Delay between retries while the store is unavailable or full. */
export const STORE_RETRY_MILLIS = 500

/** Returns whether the handler's outcome exceeds a size or time limit of the store. */
const exceedsStoreLimits = (error: BackendError): boolean =>
  isCausedByMessage(error) || error.reason._tag === "TransactionTooOld"

/**
 * Returns whether the transaction certainly wrote nothing and may succeed once the store is available or has free
 * space.
 */
const isTransientFailure = (error: BackendError): boolean =>
  !error.isMaybeCommitted && !exceedsStoreLimits(error) && error.reason._tag !== "Closed"

/**
 * Returns the cause of a handler's crash, or `undefined` if the handler failed with its call's declared error or was
 * interrupted.
 */
const toCrashCause = (message: Message, cause: Cause.Cause<unknown>): Cause.Cause<unknown> | undefined => {
  if (isBackpressure(message, cause)) return Cause.die(Cause.squash(cause))
  if (Cause.hasFails(cause)) return message.kind === "call" ? undefined : Cause.die(Cause.squash(cause))
  return Cause.hasInterruptsOnly(cause) ? undefined : cause
}

/**
 * Returns whether a message is retried after its locked handler crashed. That requires a stored message and a finite
 * `deadLetterThreshold` (invariant 4).
 */
const isRetriedAfterCrash = ({ options }: ServerInstance, { attempts }: ServerLock): boolean =>
  attempts !== undefined && options.deadLetterThreshold < Infinity

/** Describes, for a log line, what happens to the message of a crashed handler. */
const describeCrashConsequence = (server: ServerInstance, lock: ServerLock): string => {
  if (lock.attempts === undefined) return "the out-of-band message is lost"
  if (!isRetriedAfterCrash(server, lock)) return "the message is lost. Set deadLetterThreshold to retry such messages"
  return lock.attempts + 1 < server.options.deadLetterThreshold ? "requeuing the message" : "dead-lettering the message"
}

const releaseBody = Effect.fnUntraced(function*(
  server: ServerInstance,
  acquired: AcquiredLock,
  run: LockedRun
): Effect.fn.Return<ReleaseResult, HandlerCrash | StateError | UnreadableState, Transaction> {
  const tx = yield* CurrentAttempt
  const { keys } = server
  const headerBytes = yield* tx.get(keys.header)
  if (headerBytes === undefined) return { _tag: "Finished", result: { _tag: "Killed" } }
  const header = yield* Effect.mapError(decodeHeader(headerBytes), (error) => new UnreadableState(error))
  const { token } = acquired.lock
  if (header.lock === undefined || !equalsBytes(header.lock.token, token)) {
    return { _tag: "Finished", result: { _tag: "Fenced", requeued: acquired.lock.attempts !== undefined } }
  }
  if (Exit.isFailure(run.exit) && !Cause.hasFails(run.exit.cause)) {
    const { cause } = run.exit
    if (Cause.hasInterruptsOnly(cause)) return yield* releaseInterrupted(server, tx, acquired, header)
    if (acquired.lock.attempts !== undefined && findQueueFull(cause) !== undefined) {
      return yield* releaseOnQueueFull(server, tx, acquired, header, cause)
    }
    if (isRetriedAfterCrash(server, acquired.lock)) return yield* releaseCrashed(server, tx, acquired, header, cause)
  }
  const loadResult = yield* Effect.result(loadState(server, header))
  if (Result.isFailure(loadResult)) {
    const released = yield* releaseInterrupted(server, tx, acquired, header)
    return { ...released, unreadable: new UnreadableState(loadResult.failure) }
  }
  const loaded = loadResult.success
  const handled = yield* applyOutcome(server, tx, acquired, run, loaded)
  if (handled === undefined) {
    if (run.isLast) return yield* releaseAfterLastRerun(server, tx, acquired, loaded)
    yield* save(server, tx, loaded, loaded.state, { lock: { ...header.lock, millis: tx.timeMillis } })
    return { _tag: "Rerun", state: loaded.state, version: loaded.header.version }
  }
  const { tag } = acquired.input.message
  const { durable, ordinary } = yield* prepareActions(server, handled, {
    tag,
    logs: run.attemptLogs.logs,
    index: undefined
  })
  const recordResult = updateIdempotencyRecord(
    server,
    tx,
    acquired.input,
    handled,
    encodeResultReply(acquired.input.message, handled)
  )
  let committedState = handled.state
  let result: LockedSectionResult
  if (handled.terminates === true) {
    keys.notify(tx)
    // Complete the idempotency record and send the reply first. Termination frees all open records and fails all calls
    // that await a deferred reply.
    yield* recordResult
    result = yield* sendReply(server, tx, acquired, handled)
    yield* terminate(server, tx, handled.state)
    if (!server.isHosted) tx.onCommit.unshift(() => stopKilled(server))
  } else {
    const saveResult = yield* Effect.result(saveAndUnlock(server, tx, loaded, handled.state))
    if (Result.isFailure(saveResult)) {
      if (!(saveResult.failure instanceof UnreadableState)) return yield* Effect.fail(saveResult.failure)
      return { ...yield* releaseInterrupted(server, tx, acquired, header), unreadable: saveResult.failure }
    }
    committedState = saveResult.success.state
    yield* recordResult
    result = yield* sendReply(server, tx, acquired, handled)
  }
  yield* enqueueDurableActions(server, tx, durable)
  clearLockedMessage(tx, keys, token)
  return { _tag: "Finished", result, handled: { ...handled, state: committedState, actions: ordinary } }
})

/**
 * Releases the lock and requeues the message without recording a delivery attempt, because the message is not at fault.
 */
const releaseInterrupted = (server: ServerInstance, tx: Attempt, { lock }: AcquiredLock, header: ServerHeader) =>
  Effect.map(
    releaseAndRequeue(server, tx, header, lock, lock.attempts, ""),
    (deadLetter) => ({ _tag: "Finished", result: { _tag: "Interrupted" }, deadLetter } as const)
  )

/**
 * Releases the lock of a crashed handler and records a failed delivery attempt. The state is unchanged (invariant 4).
 */
const releaseCrashed = (
  server: ServerInstance,
  tx: Attempt,
  { lock }: AcquiredLock,
  header: ServerHeader,
  cause: Cause.Cause<unknown>
) =>
  Effect.map(
    releaseAndRequeue(
      server,
      tx,
      header,
      lock,
      lock.attempts! + 1,
      formatCause(cause),
      server.options.deadLetterThreshold
    ),
    (deadLetter) => ({ _tag: "Finished", result: { _tag: "Crashed", cause }, deadLetter } as const)
  )

/** Releases the lock of a handler that cast to a full queue, without recording a delivery attempt. */
const releaseOnQueueFull = (
  server: ServerInstance,
  tx: Attempt,
  { lock }: AcquiredLock,
  header: ServerHeader,
  cause: Cause.Cause<unknown>
) =>
  Effect.map(
    releaseAndRequeue(server, tx, header, lock, lock.attempts, ""),
    (deadLetter) => ({ _tag: "Finished", result: { _tag: "Crashed", cause }, deadLetter } as const)
  )

/** Writes the header without the lock, and requeues the locked message if one is stored. */
const releaseAndRequeue = (
  server: ServerInstance,
  tx: Attempt,
  header: ServerHeader,
  { token }: ServerLock,
  attempts: number | undefined,
  cause: string,
  threshold = Infinity
): Effect.Effect<NewDeadLetter | undefined> => {
  signalKey(server.tenant, tx, server.keys.header)
  server.keys.notify(tx)
  writeHeader(tx, server.keys, { ...header, lock: undefined })
  return attempts === undefined
    ? Effect.undefined
    : requeue(tx, server.keys, token, { attempts, threshold, cause })
}

/** Writes the state and the header without the lock, and notifies waiting consumers. */
const saveAndUnlock = (
  server: ServerInstance,
  tx: Attempt,
  loaded: LoadedState,
  state: unknown,
  change: HeaderChange = {}
) => {
  signalKey(server.tenant, tx, server.keys.header)
  server.keys.notify(tx)
  return save(server, tx, loaded, state, { lock: undefined, ...change })
}

/**
 * Applies the locked handler's outcome to the current state. Returns `undefined` if the handler must run again
 * (invariant 3).
 */
const applyOutcome = Effect.fnUntraced(function*(
  server: ServerInstance,
  tx: Attempt,
  { input }: AcquiredLock,
  run: LockedRun,
  loaded: LoadedState
): Effect.fn.Return<HandlerResult | undefined, HandlerCrash | StateError, Transaction> {
  if (Exit.isFailure(run.exit)) {
    const failure = run.exit.cause.reasons.find((reason) => reason._tag === "Fail")
    return failure === undefined
      ? { ...unchangedResult(loaded.state), crashCause: formatCause(run.exit.cause) }
      : { ...unchangedResult(loaded.state), reply: Exit.fail(failure.error) }
  }
  const outcome = run.exit.value
  const runner = new PureRunner(server, tx, yield* Effect.context<never>())
  const logs = run.attemptLogs.logs = runner.logs
  const problem = validateLockedOutcome(server, input.message, outcome)
  if (problem !== undefined) {
    return yield* Effect.fail(new HandlerCrash([input.message.tag], Cause.die(new TypeError(problem)), logs, undefined))
  }
  if (outcome._tag === "Update") {
    setCurrentServer(tx, server.definition, server.tuid)
    tx.onCommit.push(() => logs.flush())
    const callback = Effect.suspend(() => {
      const result = outcome.apply(loaded.state)
      return (Effect.isEffect(result) ? result : Effect.succeed(result)) as Effect.Effect<
        FinalOutcome,
        unknown,
        Transaction
      >
    })
    return yield* runHandler(server, runner, input, loaded.state, undefined, callback)
  }
  const handled = toHandlerResult(outcome, loaded.state)
  if (handled.terminates === true) return handled
  if (run.version === loaded.header.version) return handled
  const merged = yield* server.codec.merge(run.state, handled.state, loaded.state)
  return Option.isNone(merged) ? undefined : { ...handled, state: merged.value }
})

/** Replies to the call that acquired the lock, if any, and returns the result of the locked section. */
const sendReply = Effect.fnUntraced(
  function*(
    server: ServerInstance,
    tx: Attempt,
    acquired: AcquiredLock,
    handled: HandlerResult
  ): Effect.fn.Return<LockedSectionResult> {
    const { input } = acquired
    const reply = handled.crashCause === undefined
      ? encodeResultReply(input.message, handled)
      : Replies.crashed(handled.crashCause)
    if (handled.stopped) tx.onCommit.unshift(() => stop(server, formatValue(handled.stopReason)))
    if (input.caller !== undefined) {
      yield* reply === undefined
        ? markDeferred(tx, server.keys, input.caller)
        : replyIfWaiting(server.keys, tx, input.caller, reply)
    }
    return { _tag: "Completed", reply, crashCause: handled.crashCause }
  }
)

/** Releases the lock when no reruns are left. The result is `Fenced` (invariant 3). */
const releaseAfterLastRerun = Effect.fnUntraced(function*(
  server: ServerInstance,
  tx: Attempt,
  { lock }: AcquiredLock,
  loaded: LoadedState
): Effect.fn.Return<ReleaseResult, StateError | UnreadableState, Transaction> {
  yield* saveAndUnlock(server, tx, loaded, loaded.state)
  const result = { _tag: "Fenced", requeued: lock.attempts !== undefined } as const
  if (lock.attempts === undefined) return { _tag: "Finished", result }
  const { deadLetterThreshold } = server.options
  return {
    _tag: "Finished",
    result,
    deadLetter: yield* requeue(tx, server.keys, lock.token, {
      attempts: lock.attempts + 1,
      threshold: deadLetterThreshold,
      cause: `the locked handler's changes conflicted with concurrent changes to the state ${
        MAX_RERUNS + 1
      } times in a row`
    })
  }
})
