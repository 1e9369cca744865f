/**
 * Handles direct messages, which bypass the queue and run immediately in their own transaction: inline calls (rule
 * R11), priority messages and info messages.
 *
 * Owner: one fiber per message, which the server's scope waits for. The caller only awaits the result, so its timeout
 * or interruption cannot lose an action or leak a lock. An inline call holds the server's permit from its first read
 * until its writes are visible to later transactions.
 *
 * 1. An inline call runs only if the queue is empty and the server is not locked. It checks the queue with a snapshot
 *    read, so a concurrently enqueued message is ordered after it.
 * 2. An inline call that conflicts or crashes is enqueued. A call never both receives a reply and is enqueued. A crash
 *    counts as the first delivery attempt, unless the handler failed on a full queue.
 * 3. A priority message that crashes is lost, and its sender receives an error. A priority message that requests the
 *    lock while the server is locked writes nothing (rule R21).
 * 4. A call whose handler defers its reply or acquires the lock waits like a queued call, and any process can reply to
 *    it. If an inline call acquires the lock, its message is stored with the lock. If that message is requeued, any
 *    consumer can handle it again (`lockedHandler.ts`).
 * 5. Waiting inline calls may share a transaction (`callBatcher.ts`). The work after the commit remains separate for
 *    each call.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import type { BackendError } from "../../../BackendError.ts"
import type { StateError } from "../../../StateCodec.ts"
import type { Transaction } from "../../../Transaction.ts"
import { formatCause, formatThrownMessage } from "../../diagnostics/formatError.ts"
import { formatValue, isInstanceOf } from "../../diagnostics/formatValue.ts"
import * as Envelopes from "../../queue/envelope.ts"
import { allReads } from "../../runtime/eager.ts"
import { logError } from "../../telemetry/logging.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { withAttempt } from "../../transaction/service.ts"
import { ImpureTransaction } from "../../transaction/strictMode.ts"
import { clearWaitingMarker, exists } from "../client/client.ts"
import { currentSendMetadata, setCurrentServer } from "../client/enqueue.ts"
import * as Replies from "../client/replyCodec.ts"
import { getInlineReply, markWaiting, registerInlineCall } from "../client/replyDelivery.ts"
import { HandlerCrashed, Locked, LockFenced, ServerKilled, ServerStopped } from "../definition/errors.ts"
import { runActions } from "../dispatch/actions.ts"
import {
  cachedState,
  decodeHeaderOrUnreadable,
  isEnded,
  loadOrInit,
  save,
  type ServerInstance,
  stop,
  stopKilled,
  stopUnreadable,
  toStopError,
  UnreadableState
} from "../dispatch/instance.ts"
import { encodeResultReply, handle, HandlerCrash, type IncomingMessage } from "../dispatch/invoke.ts"
import { record, recordRetry } from "../dispatch/metrics.ts"
import { type AttemptLogs, LogBuffer, PureRunner } from "../dispatch/purity.ts"
import {
  deduplicate,
  type DeduplicationResult,
  idempotencyHeaderChange,
  idempotencyPrefetchKeys,
  updateIdempotencyRecord
} from "../idempotency/deduplicate.ts"
import { terminate } from "../lifecycle/terminate.ts"
import { enqueueDurableActions, prepareActions } from "../outbox/enqueue.ts"
import { deadLetterUnqueued, isCausedByMessage, reportDeadLetter } from "../recovery/attempts.ts"
import { serverIdentity } from "../storage/layout.ts"
import { joinWaitQueue, leaveWaitQueue, runCallBatch } from "./callBatcher.ts"
import { readHeaderAndQueueHead } from "./inlinePrecheck.ts"
import { type AcquiredLock, acquireLock, runLocked } from "./lockedHandler.ts"
import { type DirectMessage, type DirectResult, ENQUEUE, type MessageProgress } from "./outOfBand.ts"

type DirectFailure = BackendError | ServerKilled | ServerStopped | HandlerCrashed | Locked | LockFenced

const ENQUEUE_AFTER_ATTEMPT: MessageProgress = { _tag: "Enqueue", attempts: 0, wasAttempted: true }

const transactionBody = (server: ServerInstance, direct: DirectMessage, isInline: boolean, attemptLogs: AttemptLogs) =>
  withAttempt((tx, context) => {
    const runner = new PureRunner(server, tx, context)
    attemptLogs.logs = runner.logs
    return handleDirect(tx, runner, server, direct, isInline)
  })

const handleDirect = Effect.fnUntracedEager(function*(
  tx: Attempt,
  runner: PureRunner,
  server: ServerInstance,
  direct: DirectMessage,
  isInline: boolean
): Effect.fn.Return<
  DirectResult | MessageProgress | undefined,
  HandlerCrash | UnreadableState | ServerKilled | Locked,
  Transaction
> {
  const { logs } = runner
  const { key } = direct
  const precheck = isInline
    ? readHeaderAndQueueHead(server, tx)
    : allReads([tx.get(server.keys.header), Effect.succeed([])])
  const [headerBytes, queued] = key === undefined
    ? yield* precheck
    : (yield* allReads([precheck, tx.prefetch(() => idempotencyPrefetchKeys(server, [{ key }]))]))[0]
  if (headerBytes === undefined && !server.isHosted) return yield* new ServerKilled(serverIdentity(server))
  const id = tx.transactionId
  if (queued.length > 0) return undefined
  const { tag } = direct.message
  const toSaveError = (error: StateError | UnreadableState) =>
    error instanceof UnreadableState ? error : new HandlerCrash([tag], Cause.die(error), logs, undefined)
  const header = headerBytes && (yield* decodeHeaderOrUnreadable(headerBytes))
  const cached = header && cachedState(server, header)
  const loaded = cached ?? (yield* loadOrInit(server, runner, header))
  const isLocked = loaded.header.lock !== undefined
  if (isInline && isLocked) return undefined
  if (key !== undefined) {
    const lookup = yield* deduplicate(server, tx, { ...direct, key }, id, direct.data)
    if (lookup._tag !== "Fresh") return lookupToProgress(server, lookup)
  }
  setCurrentServer(tx, server.definition, server.tuid)
  registerInlineCall(tx, direct.caller)
  const input: IncomingMessage = { ...direct, id }
  const handled = yield* handle(server, runner, input, loaded.state, undefined)
  if ((handled.locks || handled.terminates) && isLocked) return yield* new Locked({ ...serverIdentity(server), tag })
  const { durable, ordinary } = yield* prepareActions(server, handled, { tag, logs, index: undefined })
  const lockedMessage = handled.locks && isInline
    ? { message: yield* encodeAsQueued(direct, tx), attempts: 0 }
    : undefined
  const lock = handled.locks ? acquireLock(server, tx, input, lockedMessage) : undefined
  const handlerReply = encodeResultReply(input.message, handled) ?? getInlineReply(tx)
  if (key !== undefined) yield* updateIdempotencyRecord(server, tx, input, handled, handlerReply)
  // A server that terminates cannot send a deferred reply.
  const reply = handlerReply ?? (handled.terminates === true ? Replies.killed : undefined)
  const isReplyPending = reply === undefined && input.caller !== undefined
  const mustPersist = lock !== undefined || isReplyPending
  const idempotencyChange = idempotencyHeaderChange(server, loaded.header, key !== undefined)
  const change = lock === undefined ? idempotencyChange : { lock, ...idempotencyChange }
  const saved = handled.terminates === true
    ? yield* terminate(server, tx, handled.state)
    : yield* Effect.mapErrorEager(save(server, tx, loaded, handled.state, change, mustPersist), toSaveError)
  if (durable.length > 0) yield* enqueueDurableActions(server, tx, durable)
  tx.onCommit.push(() => {
    logs.flush()
    record(server, server.metrics.outcome(handled.outcome), 1)
  })
  // Stop the handle before the reply is delivered, so that the handle has already stopped when the caller resumes.
  if (handled.stopped) tx.onCommit.push(() => stop(server, formatValue(handled.stopReason)))
  if (handled.terminates === true && !server.isHosted) tx.onCommit.push(() => stopKilled(server))
  if (isReplyPending) markWaiting(tx, server.keys, input.caller, lock === undefined)
  return {
    handled: { ...handled, state: saved.state, actions: ordinary },
    progress: isReplyPending ? { _tag: "ReplyPending" } : { _tag: "Handled", reply },
    id: input.id,
    acquired: lock && { lock, input, span: handled.span, ...saved },
    caller: input.caller
  }
})

/**
 * Returns the progress of a call whose handler does not run, because the call is a duplicate or the server has reached
 * `maxIdempotencyKeys`.
 */
const lookupToProgress = (
  { definition }: ServerInstance,
  lookup: Exclude<DeduplicationResult, { readonly _tag: "Fresh" }>
): MessageProgress => {
  if (lookup._tag === "TooManyKeys") {
    return { _tag: "Handled", reply: Replies.tooManyKeys(definition.maxIdempotencyKeys) }
  }
  return Replies.isInProgress(lookup.reply) ? { _tag: "Duplicate" } : { _tag: "Handled", reply: lookup.reply }
}

/** Encodes an inline call as a queued message. */
const encodeAsQueued = ({ caller, data, key, message }: DirectMessage, tx: Attempt): Effect.Effect<Uint8Array> =>
  Effect.map(
    currentSendMetadata,
    ({ trace }) =>
      Envelopes.encode({ tag: message.tag, payload: data, caller, trace, millis: Math.floor(tx.timeMillis), key })
  )

/** Reports the message's progress to the caller, and runs its actions or its locked section. */
const afterCommit = (
  server: ServerInstance,
  result: DirectResult,
  progress: (progress: MessageProgress) => void
): Effect.Effect<void, DirectFailure> => {
  const { acquired, handled } = result
  const requests = acquired === undefined ? handled.actions : []
  const followUp = acquired !== undefined
    ? runLockedSection(server, acquired, progress)
    : requests.length === 0
    ? Effect.void
    : runActions(server, [{ id: result.id, span: handled.span, requests }], handled.state)
  if (requests.length > 0 && result.progress._tag === "Handled") {
    // Reporting progress resumes the caller synchronously, and the caller may call again at once. Start this call's
    // actions first, so that the next call's actions cannot overtake them.
    return Effect.flatMap(Effect.forkChild(followUp, { startImmediately: true, uninterruptible: true }), (actions) => {
      progress(result.progress)
      return Fiber.join(actions)
    })
  }
  // If the message acquired the lock and has no reply yet, the locked section reports its progress.
  if (acquired === undefined || result.progress._tag === "Handled" && result.caller !== undefined) {
    progress(result.progress)
  }
  return result.progress._tag === "ReplyPending"
    ? Effect.andThen(clearMarkerIfCallerLeft(server, result.caller), followUp)
    : followUp
}

/** Clears the waiting marker if the caller stopped waiting before the marker was committed. */
const clearMarkerIfCallerLeft = (server: ServerInstance, caller: Envelopes.Caller | undefined): Effect.Effect<void> =>
  caller === undefined || server.tenant.pendingReplies.has(caller.instance, caller.id)
    ? Effect.void
    : Effect.ignore(clearWaitingMarker(server.tenant, server.keys, caller))

/** Runs the locked section and reports its result as the result of the message. */
const runLockedSection = (
  server: ServerInstance,
  acquired: AcquiredLock,
  progress: (progress: MessageProgress) => void
): Effect.Effect<void, DirectFailure> =>
  Effect.flatMap(
    Effect.catchTag(runLocked(server, acquired), "Unreadable", (error) => failServerError(server, error)),
    (result): Effect.Effect<void, DirectFailure> => {
      const { message } = acquired.input
      const errorFields = { ...serverIdentity(server), tag: message.tag }
      switch (result._tag) {
        case "Completed":
          if (result.crashCause !== undefined && message.kind !== "call") {
            return Effect.fail(new HandlerCrashed({ ...errorFields, cause: result.crashCause }))
          }
          progress(
            result.reply === undefined && message.kind === "call"
              ? { _tag: "ReplyPending" }
              : { _tag: "Handled", reply: result.reply }
          )
          return Effect.void
        case "Crashed":
          progress({ _tag: "ReplyPending" })
          return Effect.void
        case "Fenced":
          if (!result.requeued) return Effect.fail(new LockFenced({ ...errorFields, requeued: false }))
          progress({ _tag: "ReplyPending" })
          return Effect.void
        case "Killed":
          return Effect.fail(new ServerKilled(errorFields))
        case "Interrupted":
          return Effect.fail(
            new ServerStopped({ ...errorFields, reason: "the server stopped while the locked handler ran" })
          )
      }
    }
  )

/**
 * Fails with an error that the message did not cause. Stops the handle if the server was killed or its state is
 * unreadable.
 */
const failServerError = (
  server: ServerInstance,
  error: BackendError | UnreadableState | ServerKilled | Locked
): Effect.Effect<never, DirectFailure> => {
  if (error._tag === "ServerKilled") stopKilled(server)
  if (error._tag !== "Unreadable") return Effect.fail(error)
  return Effect.andThen(
    stopUnreadable(server, error),
    new ServerStopped({ ...serverIdentity(server), reason: formatThrownMessage(error.error) })
  )
}

/**
 * Fails an inline call that reached the head of the wait queue after the handle stopped. If the server's host is still
 * running, the call is enqueued instead, and the host activates the server again.
 */
const rejectAfterStop = (server: ServerInstance): Effect.Effect<MessageProgress, DirectFailure> =>
  server.host !== undefined && !Deferred.isDoneUnsafe(server.host.ended)
    ? Effect.succeed(ENQUEUE)
    : Effect.flatMap(Deferred.await(server.ended), (end) => Effect.fail(toStopError(server, end)))

/** Converts a backend error that the message caused into a crash of that message. */
const toCrashIfMessageError =
  (direct: DirectMessage, attemptLogs: AttemptLogs) =>
  (error: BackendError | HandlerCrash | UnreadableState | ServerKilled | Locked) =>
    error._tag === "BackendError" && isCausedByMessage(error)
      ? new HandlerCrash([direct.message.tag], Cause.die(error), attemptLogs.logs, undefined)
      : error

/**
 * Converts defects, and backend errors that the message caused, into a crash of the message. A strict mode violation
 * remains a defect, so that it reaches the caller.
 */
const catchAsCrash = <A>(
  run: Effect.Effect<A, BackendError | HandlerCrash | UnreadableState | ServerKilled | Locked>,
  direct: DirectMessage,
  attemptLogs: AttemptLogs
) =>
  Effect.catchDefect(
    Effect.mapError(run, toCrashIfMessageError(direct, attemptLogs)),
    (defect) =>
      isInstanceOf(defect, ImpureTransaction)
        ? Effect.die(defect)
        : Effect.fail(new HandlerCrash([direct.message.tag], Cause.die(defect), attemptLogs.logs, undefined))
  )

/**
 * Requests that a call be enqueued after its transaction failed with a retryable error. That error may have been a
 * conflict with a kill, so the call fails with `ServerKilled` instead if the server no longer exists.
 */
const enqueueUnlessKilled = (server: ServerInstance): Effect.Effect<MessageProgress, DirectFailure> =>
  Effect.flatMap(
    // A hosted server is created again by its next message.
    server.isHosted ? Effect.succeed(true) : Effect.orElseSucceed(exists(server), () => true),
    (doesExist): Effect.Effect<MessageProgress, DirectFailure> =>
      doesExist
        ? Effect.succeed(ENQUEUE_AFTER_ATTEMPT)
        : failServerError(server, new ServerKilled(serverIdentity(server)))
  )

/** Runs a call inline, or reports that it must be enqueued (invariant 2). */
export const runInline = (
  server: ServerInstance,
  direct: DirectMessage,
  progress: (progress: MessageProgress) => void
): Effect.Effect<void, DirectFailure> =>
  Effect.withFiber((fiber) => {
    const waiter = joinWaitQueue(server, direct, fiber.context)
    let holdsPermit = true
    const release = () => {
      if (!holdsPermit) return
      holdsPermit = false
      leaveWaitQueue(server, waiter)
    }
    const attemptLogs: AttemptLogs = { logs: LogBuffer.none }
    const run = transact(server.tenant, transactionBody(server, direct, true, attemptLogs), {
      maxAttempts: 1,
      // A stop takes effect only when the commit is durable. If the handler requested a stop, keep the permit until
      // then, so that the next call finds the handle stopped.
      onPreCommitted: (result) =>
        result !== undefined && "handled" in result && result.handled.stopped ? undefined : release()
    })
    const runUnbatched = Effect.catchCause(run, (cause) =>
      Effect.catch(
        catchAsCrash(Effect.failCause(cause), direct, attemptLogs),
        (error): Effect.Effect<MessageProgress | HandlerCrash, DirectFailure> => {
          if (error._tag === "Crash") return Effect.succeed(error)
          if (error._tag !== "BackendError" || !error.isRetryable) {
            return failServerError(server, error)
          }
          recordRetry(server, error)
          return enqueueUnlessKilled(server)
        }
      ))
    const resolveCall = Effect.suspend((): typeof runUnbatched => {
      if (waiter.failure !== undefined) return failServerError(server, waiter.failure)
      if (waiter.result !== undefined) return Effect.succeed(waiter.result)
      waiter.isUnbatched = true
      // The previous call may have stopped the handle.
      return isEnded(server) ? rejectAfterStop(server) : runUnbatched
    })
    const withPermit = waiter.permit === undefined
      ? resolveCall
      : Effect.andThen(Deferred.await(waiter.permit), Effect.andThen(runCallBatch(server, waiter), resolveCall))
    return Effect.flatMap(
      Effect.onExitPrimitive(withPermit, () => void release()),
      (result = ENQUEUE) => {
        if ("handled" in result) return afterCommit(server, result, progress)
        return result._tag === "Crash"
          ? handleInlineCrash(server, direct, result, progress)
          : Effect.sync(() => progress(result))
      }
    )
  })

/**
 * Handles the crash of an inline call as its first delivery attempt (invariant 2). The message is enqueued, or
 * dead-lettered if `deadLetterThreshold` is 1.
 */
const handleInlineCrash = (
  server: ServerInstance,
  direct: DirectMessage,
  error: HandlerCrash,
  progress: (progress: MessageProgress) => void
): Effect.Effect<void, BackendError> => {
  error.logs.flush()
  // The handler cast to a full queue. The call waits in its own server's queue until the target has capacity.
  if (error.queueFull !== undefined) return Effect.sync(() => progress(ENQUEUE_AFTER_ATTEMPT))
  record(server, server.metrics.outcome("crash"), 1)
  const logCrash = (consequence: string) =>
    logError(`${server.name}: ${error.description} inline crashed; ${consequence}`, error.cause)
  if (server.options.deadLetterThreshold > 1) {
    return Effect.andThen(
      logCrash("enqueuing the message for another attempt"),
      Effect.sync(() => progress({ _tag: "Enqueue", attempts: 1, wasAttempted: true }))
    )
  }
  const { caller, data, key, message, trace } = direct
  const writeDeadLetter = Effect.flatMap(Clock.currentTimeMillis, (millis) =>
    deadLetterUnqueued(server, {
      message: Envelopes.encode({ tag: message.tag, payload: data, caller, trace, millis, key }),
      attempts: 1,
      cause: formatCause(error.cause)
    }))
  return Effect.flatMap(Effect.andThen(logCrash("dead-lettering the message"), writeDeadLetter), (deadLetter) => {
    progress({ _tag: "Handled", reply: Replies.deadLettered(deadLetter.attempts, deadLetter.cause) })
    return reportDeadLetter(server, deadLetter)
  })
}

/** Runs a priority or info message. */
export const runPriority = (
  server: ServerInstance,
  direct: DirectMessage,
  progress: (progress: MessageProgress) => void
): Effect.Effect<void, DirectFailure> => {
  const attemptLogs: AttemptLogs = { logs: LogBuffer.none }
  const run = transact(server.tenant, transactionBody(server, direct, false, attemptLogs), {
    onRetry: (error) => recordRetry(server, error)
  })
  return Effect.flatMap(
    Effect.catch(
      catchAsCrash(run, direct, attemptLogs),
      (error): Effect.Effect<never, DirectFailure> =>
        error._tag === "Crash" ? handlePriorityCrash(server, direct, error) : failServerError(server, error)
    ),
    (result) => {
      if (result === undefined) return Effect.void
      return "handled" in result ? afterCommit(server, result, progress) : Effect.sync(() => progress(result))
    }
  )
}

const handlePriorityCrash = (
  server: ServerInstance,
  direct: DirectMessage,
  crash: HandlerCrash
): Effect.Effect<never, HandlerCrashed> => {
  crash.logs.flush()
  record(server, server.metrics.outcome("crash"), 1)
  return Effect.andThen(
    logError(`${server.name}: ${crash.description} crashed; the out-of-band message is lost`, crash.cause),
    new HandlerCrashed({ ...serverIdentity(server), tag: direct.message.tag, cause: formatCause(crash.cause) })
  )
}
