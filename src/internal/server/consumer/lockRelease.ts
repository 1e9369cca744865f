/**
 * The transaction after a run of a locked handler: it ends the lock, or gives it more time for another run. The numbers
 * are those of lockedHandler.ts.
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
import { replyIfWaiting, markDeferred } from "../client/replyDelivery.ts"
import type { LockedOutcome, Message, FinalOutcome } from "../definition/model.ts"
import { findQueueFull, isBackpressure } from "../dispatch/backpressure.ts"
import {
  stopKilled,
  type HeaderChange,
  type LoadedState,
  loadState,
  save,
  type ServerInstance,
  stop,
  UnreadableState
} from "../dispatch/instance.ts"
import {
  encodeResultReply,
  HandlerCrash,
  type HandlerResult,
  toHandlerResult,
  type IncomingMessage,
  unchangedResult,
  validateLockedOutcome,
  runHandler
} from "../dispatch/invoke.ts"
import { type AttemptLogs, PureRunner } from "../dispatch/purity.ts"
import { updateIdempotencyRecord } from "../idempotency/deduplicate.ts"
import { terminate } from "../lifecycle/terminate.ts"
import { keep, prepare } from "../outbox/enqueue.ts"
import { isCausedByMessage } from "../recovery/attempts.ts"
import { type NewDeadLetter, clearLockedMessage, requeue } from "../recovery/requeue.ts"
import type { ServerHeader, ServerLock } from "../storage/header.ts"
import { decodeHeader, writeHeader } from "../storage/state.ts"

/** How often a handler runs again for one lock, when others keep changing what it changes. */
export const MAX_RERUNS = 5

/** A lock that this process has just acquired. */
export interface AcquiredLock {
  readonly lock: ServerLock
  readonly input: IncomingMessage
  /** The span that its handler ran in. */
  readonly span: Tracer.AnySpan | undefined
  /** The state that the commit left, and its version. */
  readonly state: unknown
  readonly version: string
}

/** How a locked section ended. */
export type LockedSectionResult =
  /** The message was handled; `crashed` says how its locked handler died, if it did. */
  | { readonly _tag: "Completed"; readonly reply: Uint8Array | undefined; readonly crashCause: string | undefined }
  /** Its message is put back, or a dead letter; `requeued` is false where it came past the queue. */
  | { readonly _tag: "Fenced"; readonly requeued: boolean }
  /** The locked handler died, and its message is put back, or a dead letter (4). */
  | { readonly _tag: "Crashed"; readonly cause: Cause.Cause<unknown> }
  /** The handle ended; a message that is kept is put back. */
  | { readonly _tag: "Interrupted" }
  | { readonly _tag: "Killed" }

/** What the transaction after a run of the handler came to. */
export type ReleaseResult =
  | { readonly _tag: "Rerun"; readonly state: unknown; readonly version: string }
  | {
    readonly _tag: "Finished"
    readonly result: LockedSectionResult
    readonly handled?: HandlerResult
    readonly deadLetter?: NewDeadLetter | undefined
    /** Why the state could not be read. */
    readonly unreadable?: UnreadableState
  }

/** A run of a locked handler. */
export interface LockedRun {
  readonly exit: Exit.Exit<LockedOutcome, unknown>
  /** What the handler was given. */
  readonly state: unknown
  readonly version: string
  readonly isLast: boolean
  readonly logHolder: AttemptLogs
}

/** The transaction after a run; one that cannot be written ends the lock as a crash (4). */
export const finishLockedRun = (
  server: ServerInstance,
  acquired: AcquiredLock,
  run: LockedRun
): Effect.Effect<ReleaseResult, BackendError | UnreadableState> => {
  // a store that is away holds up the end, and does not take it away: nobody else can end a lock without a time limit
  const attempt = (exit: LockedRun["exit"]) =>
    Effect.retry(transact(server.tenant, releaseBody(server, acquired, { ...run, exit })), {
      while: (error) => error._tag === "BackendError" && isTransientFailure(error) && !Deferred.isDoneUnsafe(server.graceExpired),
      schedule: Schedule.spaced(STORE_RETRY_MILLIS)
    })
  const releaseAfterCrash = (cause: Cause.Cause<unknown>) =>
    Effect.andThen(
      logCrash(server, acquired, cause),
      Effect.catchIf(
        attempt(Exit.failCause(cause)),
        (error) => error._tag === "Crash" || error._tag === "StateError",
        (error) => Effect.die(error)
      )
    )
  if (Exit.isFailure(run.exit)) {
    const crash = toCrashCause(acquired.input.message, run.exit.cause)
    if (crash !== undefined) return releaseAfterCrash(crash)
  }
  return Effect.catchDefect(
    Effect.catch(attempt(run.exit), (error) => {
      if (error._tag === "Crash") {
        error.logs.flush()
        return releaseAfterCrash(error.cause)
      }
      if (error._tag === "Unreadable") return Effect.fail(error)
      if (error._tag !== "StateError" && !exceedsStoreLimits(error)) return Effect.fail(error)
      run.logHolder.logs.flush()
      return releaseAfterCrash(Cause.die(error))
    }),
    (defect) => releaseAfterCrash(Cause.die(defect))
  )
}

const logCrash = (server: ServerInstance, { input, lock }: AcquiredLock, cause: Cause.Cause<unknown>): Effect.Effect<void> => {
  const subject = `${server.name}: the locked handler of "${input.message.tag}"`
  const queueFull = lock.attempts === undefined ? undefined : findQueueFull(cause)
  return queueFull === undefined
    ? logError(`${subject} crashed, ${describeCrashConsequence(server, lock)}`, cause)
    : logWarning(`${subject} waits for room, and its message is queued again: ${queueFull.message}`)
}

/** Between two tries on a store that does not answer, or has no room. */
export const STORE_RETRY_MILLIS = 500

/** Whether what the handler came to is more than the store takes. */
const exceedsStoreLimits = (error: BackendError): boolean => isCausedByMessage(error) || error.reason._tag === "TransactionTooOld"

/** Whether a transaction surely wrote nothing, and the store may take it later: when it answers, or has room again. */
const isTransientFailure = (error: BackendError): boolean =>
  !error.isMaybeCommitted && !exceedsStoreLimits(error) && error.reason._tag !== "Closed"

/** What a handler died of; it died of nothing when it failed with its call's error, or had to end. */
const toCrashCause = (message: Message, cause: Cause.Cause<unknown>): Cause.Cause<unknown> | undefined => {
  if (isBackpressure(message, cause)) return Cause.die(Cause.squash(cause))
  if (Cause.hasFails(cause)) return message.kind === "call" ? undefined : Cause.die(Cause.squash(cause))
  return Cause.hasInterruptsOnly(cause) ? undefined : cause
}

/** Whether the message of a handler that died is tried again, at least as far as its threshold (4). */
const isRetriedAfterCrash = ({ options }: ServerInstance, { attempts }: ServerLock): boolean =>
  attempts !== undefined && options.deadLetterThreshold < Infinity

/** What becomes of the message of a handler that died, in words. */
const describeCrashConsequence = (server: ServerInstance, lock: ServerLock): string => {
  if (lock.attempts === undefined) return "its message came past the queue and is lost"
  if (!isRetriedAfterCrash(server, lock)) return "its message is lost: without a deadLetterThreshold it is not tried again"
  return lock.attempts + 1 < server.options.deadLetterThreshold ? "its message is queued again" : "its message dies"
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
  const { durable, ordinary } = yield* prepare(server, handled, { tag, logs: run.logHolder.logs, index: undefined })
  const recordResult = updateIdempotencyRecord(server, tx, acquired.input, handled, encodeResultReply(acquired.input.message, handled))
  let committedState = handled.state
  let result: LockedSectionResult
  if (handled.terminates === true) {
    keys.notify(tx)
    // before the end, which fails the keys and calls that are still open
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
  yield* keep(server, tx, durable)
  clearLockedMessage(tx, keys, token)
  return { _tag: "Finished", result, handled: { ...handled, state: committedState, actions: ordinary } }
})

/** Ends a lock whose message has to be handled anew, and not by its own fault: no attempt is counted. */
const releaseInterrupted = (server: ServerInstance, tx: Attempt, { lock }: AcquiredLock, header: ServerHeader) =>
  Effect.map(
    releaseAndRequeue(server, tx, header, lock, lock.attempts, ""),
    (deadLetter) => ({ _tag: "Finished", result: { _tag: "Interrupted" }, deadLetter } as const)
  )

/** Ends the lock of a handler that died: the state stays what it is, the message has one attempt more (4). */
const releaseCrashed = (
  server: ServerInstance,
  tx: Attempt,
  { lock }: AcquiredLock,
  header: ServerHeader,
  cause: Cause.Cause<unknown>
) =>
  Effect.map(
    releaseAndRequeue(server, tx, header, lock, lock.attempts! + 1, formatCause(cause), server.options.deadLetterThreshold),
    (deadLetter) => ({ _tag: "Finished", result: { _tag: "Crashed", cause }, deadLetter } as const)
  )

/** Ends the lock of a handler that met a full queue: no attempt is counted. */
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

/** Writes the head without the lock, and puts its message back. */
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

/** Writes the state, and the head without the lock; wakes those of this process who wait. */
const saveAndUnlock = (server: ServerInstance, tx: Attempt, loaded: LoadedState, state: unknown, change: HeaderChange = {}) => {
  signalKey(server.tenant, tx, server.keys.header)
  server.keys.notify(tx)
  return save(server, tx, loaded, state, { lock: undefined, ...change })
}

/** What the handling of the message comes to on the fresh state; `undefined` when the handler must run again (3). */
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
  const logs = run.logHolder.logs = runner.logs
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

/** Answers the call behind the lock, if there is one. */
const sendReply = Effect.fnUntraced(
  function*(server: ServerInstance, tx: Attempt, acquired: AcquiredLock, handled: HandlerResult): Effect.fn.Return<LockedSectionResult> {
    const { input } = acquired
    const reply = handled.crashCause === undefined ? encodeResultReply(input.message, handled) : Replies.crashed(handled.crashCause)
    if (handled.stopped) tx.onCommit.unshift(() => stop(server, formatValue(handled.stopReason)))
    if (input.caller !== undefined) {
      yield* reply === undefined
        ? markDeferred(tx, server.keys, input.caller)
        : replyIfWaiting(server.keys, tx, input.caller, reply)
    }
    return { _tag: "Completed", reply, crashCause: handled.crashCause }
  }
)

/** The handler ran as often as it may: it counts as fenced (3). */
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
      cause: `others changed what its locked handler changes, ${MAX_RERUNS + 1} times in a row`
    })
  }
})
