/**
 * The transaction that follows a run of a locked handler (`lockedHandler.ts`), which runs outside any transaction while
 * the server's lock blocks its queue. The release commits the handler's outcome and releases the lock. After a crash it
 * requeues or dead-letters the message instead. If another transaction, such as a priority message, has changed the
 * same entry of the state, it keeps the lock so that the handler can run again.
 *
 * It writes only if the server's header still has the lock's token. Suppose that a handler stalls, and another process
 * breaks its lock and handles the message again. The first handler has then lost its lock: if its outcome were
 * committed too, the message would take effect twice.
 *
 * A message is stored with its lock so that it can be requeued. An out-of-band message (priority or info) is not.
 */
import * as Cause from "effect/Cause"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Option from "effect/Option"
import type { BackendError } from "../../../../BackendError.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { cappedBackoff } from "../../../base/background/backgroundLoop.ts"
import { formatCause } from "../../../base/diagnostics/formatError.ts"
import { isInstanceOf, tryOr } from "../../../base/diagnostics/safeInspection.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { logFinalFailure } from "../../../base/telemetry/defects.ts"
import { logError, logWarning } from "../../../base/telemetry/logging.ts"
import { describeCause, describeProblem, type ErrorText } from "../../../queue/itemHeader.ts"
import { notifyReady } from "../../../queue/notificationLog.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { exceedsStoreLimits, isStoreFailure } from "../../../store/transaction/failures/failures.ts"
import { transact } from "../../../store/transaction/retries/retryLoop.ts"
import { signalKey } from "../../../store/watches/watch.ts"
import { UniqueViolation } from "../../definition/errors/indexErrors.ts"
import type { LockedOutcome, Message } from "../../definition/model/model.ts"
import type { StateCopy } from "../../state/stateCopy.ts"
import { serverIdentity } from "../../storage/layout/layout.ts"
import { holdsLock } from "../../storage/rows/header.ts"
import { rememberImpure } from "../deadLetters/impureMessages.ts"
import { type Failure, judgeFailure, type Verdict } from "../deadLetters/policy.ts"
import type { NewDeadLetter } from "../deadLetters/requeue.ts"
import { findErrorReply } from "../handlers/backpressure.ts"
import {
  HandlerCrash,
  type HandlerResult,
  type IncomingMessage,
  runHandler,
  toEffect,
  toHandlerResult,
  unchangedResult,
  validateLockedOutcome
} from "../handlers/invoke.ts"
import type { ServerInstance, UnreadableState } from "../instance/instance.ts"
import { prefetchHistory } from "../instance/reads.ts"
import { isHostedAndDrained, tryClearReadyMarker } from "../instance/readyMarker.ts"
import { decodeHeaderOrUnreadable, type LoadedRecord, loadRecord } from "../instance/record.ts"
import { applyMessages } from "../pipeline/apply.ts"
import { finishTransaction } from "../pipeline/finish.ts"
import { clearLockedMessage, endLock, hasStoredMessage, messageOfLock } from "../pipeline/lockedMessage.ts"
import { type AcquiredLock, type AppliedMessage, BatchProgress, type Delivery } from "../pipeline/model.ts"

/** Maximum number of reruns of a locked handler whose changes overlap with concurrent changes to the state. */
export const MAX_RERUNS = 5

/** The result of a locked section. */
export type LockedSectionResult =
  /** The message is finished. `crashCause` is set if the locked handler of an out-of-band message crashed. */
  | {
    readonly _tag: "Completed"
    readonly reply: Uint8Array | undefined
    readonly crashCause: string | undefined
    /** Set if the crash is a violation of a unique index. */
    readonly violation: UniqueViolation | undefined
  }
  /**
   * The handler's outcome was discarded, and the message was requeued or dead-lettered. Either the lock was lost, or
   * the handler used up `MAX_RERUNS`, or the state is unreadable here and is left to a host of another version
   * (`lockedHandler.ts`). `requeued` is false for an out-of-band message.
   */
  | { readonly _tag: "LockLost"; readonly requeued: boolean }
  /** The locked handler crashed, and the message was requeued or dead-lettered. */
  | { readonly _tag: "Crashed"; readonly cause: Cause.Cause<unknown>; readonly verdict: Verdict }
  /** The server stopped in this process. The message was requeued, unless it was an out-of-band message. */
  | { readonly _tag: "Interrupted" }
  | { readonly _tag: "Killed" }

/** The result of the release transaction. */
export type ReleaseResult =
  | { readonly _tag: "Rerun"; readonly state: unknown; readonly version: string }
  | FinishedRelease

/** A release after which the handler does not run again. */
export interface FinishedRelease {
  readonly _tag: "Finished"
  readonly result: LockedSectionResult
  readonly applied?: AppliedMessage
  readonly deadLetter?: NewDeadLetter | undefined
  /** Whether the result is `LockLost` because the handler has used up `MAX_RERUNS`. */
  readonly isOutOfReruns?: boolean
  /** Set if the state could not be read. */
  readonly unreadable?: UnreadableState
}

/** One run of a locked handler. */
export interface LockedRun {
  readonly exit: Exit.Exit<LockedOutcome, unknown>
  /** The state on which the handler ran, and the copy that it received. */
  readonly state: unknown
  readonly copy: StateCopy
  readonly version: string
  /** Whether the handler has used all its reruns. */
  readonly isLast: boolean
}

/** The release after one run. It can take several transactions, and remembers how the earlier ones failed. */
interface Release {
  readonly server: ServerInstance
  readonly acquired: AcquiredLock
  readonly run: LockedRun
  readonly progress: BatchProgress
  /**
   * Whether the store has failed a transaction of this release. If the handler crashed with an error of the store too,
   * that crash then counts as no delivery attempt.
   */
  hasStoreFailed: boolean
  /** The error with which the store has rejected the outcome, because it exceeded a limit. */
  limitError: BackendError | undefined
  /** The error of a transaction that may have committed nevertheless. */
  unknownCommitError: BackendError | undefined
}

/** Commits the outcome of a run. If the outcome cannot be written, releases the lock as if the handler had crashed. */
export const finishLockedRun = Effect.fnUntraced(function*(
  server: ServerInstance,
  acquired: AcquiredLock,
  run: LockedRun
): Effect.fn.Return<ReleaseResult, BackendError | UnreadableState> {
  const release: Release = {
    server,
    acquired,
    run,
    progress: new BatchProgress(),
    hasStoreFailed: false,
    limitError: undefined,
    unknownCommitError: undefined
  }
  const crash = Exit.isFailure(run.exit) ? toCrashCause(acquired.input.message, run.exit.cause) : undefined
  const commit = crash === undefined ? releaseWithOutcome(release) : releaseAfterCrash(release, crash)
  const released = yield* Effect.catchTag(commit, "Unreadable", (error) => releaseAsUnreadable(release, error))
  // A commit with an unknown result may itself have removed the token, so `LockLost` could wrongly report a lost
  // outcome.
  const isLockLost = released._tag === "Finished" && released.result._tag === "LockLost"
  if (isLockLost && release.unknownCommitError !== undefined) return yield* release.unknownCommitError
  return released
})

const releaseWithOutcome = (release: Release) =>
  commitRelease(release, release.run.exit).pipe(
    Effect.catch((error) => {
      if (error._tag === "Crash") return releaseAfterCrash(release, withoutFailures(error.cause))
      if (error._tag !== "BackendError" || !exceedsStoreLimits(error)) return Effect.fail(error)
      release.limitError = error
      return releaseAfterCrash(release, Cause.die(error))
    }),
    Effect.catchDefect((defect) => releaseAfterCrash(release, Cause.die(defect)))
  )

const releaseAfterCrash = Effect.fnUntraced(function*(release: Release, cause: Cause.Cause<unknown>) {
  const { acquired, progress, server } = release
  progress.logs.flush()
  const verdict = judgeCrash(release, cause)
  if (verdict.fate === "awaitFix") rememberImpure(server, acquired.input, cause)
  yield* logCrash(release, cause, verdict)
  return yield* dieOnCrash(commitRelease(release, Exit.failCause(cause)))
})

/** The message is not at fault if the state is unreadable, so it is requeued as after an interruption. */
const releaseAsUnreadable = (release: Release, unreadable: UnreadableState) =>
  Effect.map(dieOnCrash(commitRelease(release, Exit.interrupt())), (released) => ({ ...released, unreadable }))

/**
 * Runs the release transaction as if the handler had ended with `exit`, and retries it while the store is unavailable.
 * Without a `lockTimeout`, no other process would break the lock, so giving up would block the queue. A release with an
 * unknown result can be retried too, because it depends on the lock token.
 */
const commitRelease = (release: Release, exit: LockedRun["exit"]) => {
  const { run, server } = release
  const recordFailure = (error: ReleaseError) => {
    if (isStoreFailure(error)) release.hasStoreFailed = true
    if (error._tag === "BackendError" && error.isMaybeCommitted) release.unknownCommitError = error
  }
  const shouldRetry = (error: ReleaseError) =>
    error._tag === "BackendError" && isTransientFailure(error) && !Deferred.isDoneUnsafe(server.graceExpired)
  return Effect.suspend(() => {
    const body = releaseBody({ ...release, run: { ...run, exit } })
    return server.mutex.run(transact(server.tenant, body, { runsUserCode: true }))
  }).pipe(
    Effect.tapError((error) => Effect.sync(() => recordFailure(error))),
    Effect.retry({ while: shouldRetry, schedule: cappedBackoff(STORE_RETRY_MILLIS) })
  )
}

type ReleaseError = BackendError | HandlerCrash | UnreadableState

/** A release that applies no outcome of the locked handler cannot crash. */
const dieOnCrash = <A>(release: Effect.Effect<A, ReleaseError>) =>
  Effect.catchTag(release, "Crash", (crash) => Effect.die(Cause.squash(crash.cause)))

const judge = ({ acquired, server }: Release, failure: Failure): Verdict =>
  judgeFailure(server.options, messageOfLock(acquired.lock), failure)

const judgeCrash = (release: Release, cause: Cause.Cause<unknown>): Verdict => {
  const { hasStoreFailed, limitError: error, progress } = release
  return judge(release, error ? { _tag: "Transaction", error, progress } : { _tag: "Crash", cause, hasStoreFailed })
}

const logCrash = (
  { acquired: { input }, limitError, server }: Release,
  cause: Cause.Cause<unknown>,
  { fate, fault, blockage }: Verdict
): Effect.Effect<void> => {
  const subject = `${server.name}: the locked handler of "${input.message.tag}"`
  if (fate === "drop") {
    const text = `${subject} crashed; the out-of-band message is lost`
    const ids = { ...serverIdentity(server), tag: input.message.tag, messageId: input.id }
    return logFinalFailure({ name: "LostMessage", text, ids, cause })
  }
  if (blockage !== undefined) {
    return logWarning(`${subject} is blocked by ${blockage.blockedBy}; requeuing the message:`, blockage.error.message)
  }
  if (fault === "outside" && limitError !== undefined) {
    return logError(`${subject} finished, but its outcome could not be committed; requeuing the message`, cause)
  }
  return logError(`${subject} crashed; ${fate === "deadLetter" ? "dead-lettering" : "requeuing"} the message`, cause)
}

/** Delay between retries while the store is unavailable or full. */
const STORE_RETRY_MILLIS = 500

/** Returns whether the transaction may succeed once the store is available or has free space. */
const isTransientFailure = (error: BackendError): boolean =>
  !exceedsStoreLimits(error) && error.reason._tag !== "Closed"

/**
 * Returns the cause of a handler's crash, or `undefined` if the handler failed with its call's declared error or was
 * interrupted.
 */
const toCrashCause = (message: Message, cause: Cause.Cause<unknown>): Cause.Cause<unknown> | undefined =>
  findErrorReply(message, cause) !== undefined || Cause.hasInterruptsOnly(cause) ? undefined : withoutFailures(cause)

/** Turns an undeclared error into a defect, because the release replies with any error in the cause. */
const withoutFailures = (cause: Cause.Cause<unknown>): Cause.Cause<unknown> =>
  Cause.hasFails(cause) ? Cause.die(Cause.squash(cause)) : cause

const releaseBody = Effect.fnUntraced(function*(
  release: Release
): Effect.fn.Return<ReleaseResult, HandlerCrash | UnreadableState, Transaction> {
  const { acquired, progress, run, server } = release
  const tx = yield* CurrentAttempt
  const { keys } = server
  const { input, lock } = acquired
  const [headerBytes, isDrained] = yield* allReads([
    tx.get(keys.header),
    isHostedAndDrained(server, tx),
    tx.get(keys.backoff, "snapshot"),
    prefetchHistory(tx, server)
  ])
  if (headerBytes === undefined) return { _tag: "Finished", result: { _tag: "Killed" } }
  const header = yield* decodeHeaderOrUnreadable(headerBytes)
  const lockLost = { _tag: "LockLost", requeued: hasStoredMessage(lock) } as const
  if (!holdsLock(header, lock)) return { _tag: "Finished", result: lockLost }
  /** Releases the lock and requeues its message. */
  const releaseAndRequeue = (
    result: LockedSectionResult,
    verdict?: Verdict,
    error?: ErrorText
  ): Effect.Effect<Extract<ReleaseResult, { _tag: "Finished" }>> => {
    notifyUnlocked(server, tx)
    const ended = endLock(tx, keys, header, verdict, error)
    return Effect.map(ended, (deadLetter) => ({ _tag: "Finished", result, deadLetter }))
  }
  if (Exit.isFailure(run.exit) && !Cause.hasFails(run.exit.cause)) {
    const { cause } = run.exit
    if (Cause.hasInterruptsOnly(cause)) return yield* releaseAndRequeue({ _tag: "Interrupted" })
    if (hasStoredMessage(lock)) {
      const verdict = judgeCrash(release, cause)
      return yield* releaseAndRequeue({ _tag: "Crashed", cause, verdict }, verdict, describeCause(cause))
    }
  }
  const loaded = yield* loadRecord(server, header)
  const outcome = yield* mergeOutcome(server, input, run, loaded)
  if (outcome === undefined) {
    if (!run.isLast) return { _tag: "Rerun", state: loaded.state, version: header.version }
    const verdict = judge(release, { _tag: "LockLost" })
    return {
      ...yield* releaseAndRequeue(lockLost, verdict, describeProblem(RERUNS_EXHAUSTED_CAUSE)),
      isOutOfReruns: true
    }
  }
  const delivery = { input, data: acquired.data, run: outcome }
  const source = { kind: "lock", next: (index: number) => index === 0 ? delivery : undefined } as const
  const batch = yield* applyMessages(server, tx, yield* Effect.context<never>(), loaded, source, progress)
  const applied = (yield* finishTransaction(batch)).applied[0]!
  notifyUnlocked(server, tx, isDrained && (yield* tryClearReadyMarker(server, tx, true)))
  clearLockedMessage(tx, keys, lock.token)
  const error = Exit.isFailure(run.exit) ? Cause.squash(run.exit.cause) : undefined
  const violation = isInstanceOf(error, UniqueViolation) ? error : undefined
  const { handled, reply } = applied
  return { _tag: "Finished", result: { _tag: "Completed", reply, crashCause: handled!.crashCause, violation }, applied }
})

export const RERUNS_EXHAUSTED_CAUSE = `the locked handler's changes conflicted with concurrent changes to the state ${
  MAX_RERUNS + 1
} times in a row`

/**
 * Wakes the consumers and hosts that wait for the lock. If the release has cleared the ready marker, the key that says
 * that a hosted server has work, its host then only reads the empty queue, and commits nothing.
 */
const notifyUnlocked = (server: ServerInstance, tx: Attempt, isReadyMarkerCleared = false): void => {
  server.hasBacklog = false
  signalKey(server.tenant, tx, server.keys.header)
  if (isReadyMarkerCleared) notifyReady(tx, server.keys.ref, 0)
  else server.keys.notify(tx)
}

/**
 * An SDK may have added properties to the handler's copy of the state. Rejecting those would make a dead letter of a
 * message that has had its side effect, so the undeclared ones are dropped.
 */
const withoutAdditions = ({ codec }: ServerInstance, { copy }: LockedRun, state: unknown): unknown =>
  copy.hasAddedProperties ? tryOr(() => codec.withoutUndeclared(state), state) : state

/**
 * Returns the step that applies the locked handler's outcome to the current state, or `undefined` if the handler must
 * run again, because another transaction has changed the same entry of the state.
 */
const mergeOutcome = Effect.fnUntraced(function*(
  server: ServerInstance,
  input: IncomingMessage,
  run: LockedRun,
  loaded: LoadedRecord
): Effect.fn.Return<Delivery["run"], HandlerCrash> {
  const ready = (handled: HandlerResult) => () => Effect.succeed(handled)
  const toCrash = (defect: unknown) => new HandlerCrash(input.message.tag, Cause.die(defect))
  if (Exit.isFailure(run.exit)) {
    const failure = run.exit.cause.reasons.find((reason) => reason._tag === "Fail")
    return failure === undefined
      ? ready({ ...unchangedResult(loaded.state), crashCause: formatCause(run.exit.cause) })
      : ready({ ...unchangedResult(loaded.state), reply: Exit.fail(failure.error) })
  }
  const outcome = run.exit.value
  const problem = validateLockedOutcome(server, input.message, outcome)
  if (problem !== undefined) return yield* Effect.fail(toCrash(new TypeError(problem)))
  if (outcome._tag === "Update") {
    const callback = Effect.suspend(() => toEffect(outcome.apply(loaded.state)))
    return (invoker) =>
      Effect.map(
        runHandler(server, invoker, input, loaded.state, callback),
        (result) => ({ ...result, state: withoutAdditions(server, run, result.state) })
      )
  }
  const result = toHandlerResult(outcome, loaded.state)
  // The write reports a state that throws when it is read.
  const restored = result.terminates === true ? result.state : tryOr(() => run.copy.restore(result.state), result.state)
  const handled = { ...result, state: withoutAdditions(server, run, restored) }
  if (handled.terminates === true || run.version === loaded.header.version) return ready(handled)
  const merged = yield* Effect.mapError(server.codec.merge(run.state, handled.state, loaded.state), toCrash)
  return Option.isNone(merged) ? undefined : ready({ ...handled, state: merged.value })
})
