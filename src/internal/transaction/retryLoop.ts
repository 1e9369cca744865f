/**
 * The loop that every transaction of the library runs in, above all drivers: begin, body, commit, and again when the
 * store says that again can help.
 *
 * Owner: the calling fiber owns its try; the driver's transaction is closed on every way out.
 *
 * 1. A try whose store failed commits nothing, whatever its body made of the failure (rule R3).
 * 2. A commit that began is waited for, also by an interrupted fiber: whoever saw it applied runs its hooks.
 * 3. `onAccepted` hooks run once, when later transactions of this process read the writes; `onCommit` hooks run once,
 *    when the commit is durable. A try that only read commits too: what it read is durable when it succeeds. A hook that
 *    throws keeps no other from running and fails nothing: it is reported.
 * 4. Where a commit can be unknown, a try after the first looks at the slot before it runs (rule R1, `commitMarkers.ts`).
 * 5. The loop ends: at the first success, at an error that again cannot help, or when it has spent `RETRY_LIMIT_MILLIS`.
 *    While the fate of a try is unknown it goes on whatever the observer's limit is, and if it must end then, it ends as
 *    unknown. A process that stood still has not spent that time: it goes on, and learns the fate of its try.
 * 6. No try begins when the turn of the event loop has lasted too long: timers and sockets come first (`../runtime/timeSlice.ts`). Nor does
 *    one on a deep stack (`runtime/stackDepth.ts`).
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import { type CommitRequest, type DriverTransaction, TRANSACTION_LIMIT_MILLIS } from "../../Backend.ts"
import type { BackendError } from "../../BackendError.ts"
import { badGuess } from "../backend/shared/speculation.ts"
import * as Bytes from "../encoding/bytes.ts"
import { isResolved, evaluateEager } from "../runtime/eager.ts"
import { isStackDeep, trackStackDepth } from "../runtime/stackDepth.ts"
import { isTimeSliceOver, nextTimeSlice } from "../runtime/timeSlice.ts"
import { reportInternalError } from "../telemetry/defects.ts"
import { Attempt, type Keyspace } from "./attempt.ts"
import type { CommitMarker, CommitMarkerPool } from "./commitMarkers.ts"
import { dieIfInHandler } from "./handlerGuard.ts"
import { CurrentAttempt, type Transaction } from "./service.ts"
import { compareWrites, dryRun, StrictMode, formatWrites } from "./strictMode.ts"

/** Longer than any store's own timeout, shorter than a person's patience. */
const RETRY_BUDGET_MILLIS = 30_000

/** What one try can spend: longer ones have stood still. */
const MAX_ATTEMPT_MILLIS = 2 * TRANSACTION_LIMIT_MILLIS

/** So many conflicts in a row are met by letting other fibers run: who conflicted lost to one that won. */
const IMMEDIATE_RETRIES = 16

const BASE_BACKOFF_MILLIS = 1
const MAX_BACKOFF_MILLIS = 200

/** Where transactions run, with the slots that make them idempotent where a commit can be unknown. */
export interface TransactionTarget extends Keyspace {
  readonly commitMarkers: CommitMarkerPool | undefined
}

/** What the loop tells whoever runs a transaction on behalf of a server. */
export interface TransactionObserver<A> {
  /** The writes are visible to later transactions of this process; the commit may still fail. */
  readonly onPreCommitted?: (value: A) => void
  /** A try failed and another one begins. */
  readonly onRetry?: (error: BackendError, attempts: number) => void
  /** How many tries there may be at all: the inline path has one. */
  readonly maxAttempts?: number
}

/** Operations are numbered for each process id, which no other backend has. */
const transactionCounters = new WeakMap<object, { next: number }>()

const nextTransactionNumber = (processId: Uint8Array): number => {
  let counter = transactionCounters.get(processId)
  if (counter === undefined) transactionCounters.set(processId, counter = { next: 0 })
  return counter.next++
}

/** Bytes no other try has: the process, the operation's number, and the try's. */
const makeAttemptId = (processId: Uint8Array, transactionNumber: number, attempts: number): Uint8Array => {
  const id = new Uint8Array(22)
  id.set(processId)
  Bytes.writeUint32(id, 16, transactionNumber)
  id[20] = Math.min(attempts, 0xffff) >>> 8
  id[21] = Math.min(attempts, 0xffff)
  return id
}

/** Runs a body as one transaction. */
export const transact = <A, E>(
  target: TransactionTarget,
  body: Effect.Effect<A, E, Transaction>,
  observer: TransactionObserver<A> = {}
): Effect.Effect<A, E | BackendError> =>
  Effect.withFiber((fiber) => dieIfInHandler(fiber, "a transaction of its own") ?? transactIn(fiber, target, body, observer))

/** The same, for a fiber that runs it next, and in no callback. */
export const transactIn = <A, E>(
  fiber: Fiber.Fiber<unknown, unknown>,
  target: TransactionTarget,
  body: Effect.Effect<A, E, Transaction>,
  observer: TransactionObserver<A> = {}
): Effect.Effect<A, E | BackendError> => {
  const clock = fiber.getRef(Clock.Clock)
  const begin = (marker: CommitMarker | undefined) =>
    nextAttempt({
      target,
      body,
      observer,
      marker,
      clock,
      isStrict: fiber.getRef(StrictMode),
      transactionNumber: nextTransactionNumber(target.backend.processId),
      results: [],
      attempts: 0,
      startedMillis: 0,
      spentMillis: 0,
      unknownCommitError: undefined,
      hadUnknownCommit: false,
      hasSpeculated: false,
      maySpeculate: true
    })
  return target.commitMarkers === undefined ? begin(undefined) : target.commitMarkers.withMarker(target, clock, begin)
}

/** A transaction through all its tries. */
interface RetryState<A, E> {
  readonly target: TransactionTarget
  readonly body: Effect.Effect<A, E, Transaction>
  readonly observer: TransactionObserver<A>
  readonly marker: CommitMarker | undefined
  readonly clock: Clock.Clock
  readonly isStrict: boolean
  readonly transactionNumber: number
  /** What tries came to whose commits may have been applied, by their numbers. */
  readonly results: Array<BodyResult<A>>
  attempts: number
  /** When the last try began. */
  startedMillis: number
  spentMillis: number
  /** The error of a try that may have been applied, until a later one has looked. */
  unknownCommitError: BackendError | undefined
  hadUnknownCommit: boolean
  /** Whether the last try has guessed, and whether the next one may (`speculation.ts`). */
  hasSpeculated: boolean
  maySpeculate: boolean
}

const nextAttempt = <A, E>(state: RetryState<A, E>): Effect.Effect<A, E | BackendError> => {
  const run = runAttempt(state)
  const pause = isTimeSliceOver(state.clock) ? nextTimeSlice : isStackDeep() ? Effect.yieldNow : undefined
  return Effect.flatMap(
    pause === undefined ? run : Effect.andThen(pause, run),
    (outcome) => outcome._tag === "Done" ? outcome.exit : retryOrFail(state, outcome)
  )
}

/** The next try, or the end (5). */
const retryOrFail = <A, E>(
  state: RetryState<A, E>,
  { error, checkedMarker, inCommit }: Extract<AttemptOutcome<A, E>, { readonly _tag: "Failed" }>
): Effect.Effect<A, E | BackendError> => {
  const { clock, observer, marker, attempts } = state
  const isSpeculationFailure = state.hasSpeculated && !error.isMaybeCommitted
  state.maySpeculate = state.hasSpeculated = false
  if (isSpeculationFailure) {
    state.attempts--
    return nextAttempt(state)
  }
  if (checkedMarker) state.unknownCommitError = undefined
  if (inCommit && error.isMaybeCommitted) {
    state.unknownCommitError = error
    state.hadUnknownCommit = true
    if (marker !== undefined) marker.hasUnknownCommit = true
  }
  state.spentMillis += Math.min(MAX_ATTEMPT_MILLIS, clock.currentTimeMillisUnsafe() - state.startedMillis)
  const isExhausted = state.spentMillis > RETRY_BUDGET_MILLIS ||
    (!state.hadUnknownCommit && attempts >= (observer.maxAttempts ?? Infinity))
  const retryable = error.isRetryable || (error.isMaybeCommitted && marker !== undefined && inCommit)
  if (isExhausted || !retryable) {
    // what may have been applied must not be answered "failed" with an error that says it was not
    if (marker !== undefined && inCommit) marker.retire()
    return Effect.fail(state.unknownCommitError ?? error)
  }
  observer.onRetry?.(error, attempts)
  const waitMillis = backoffMillis(error, attempts)
  state.spentMillis += waitMillis
  return Effect.flatMap(waitMillis === 0 ? Effect.yieldNow : Effect.sleep(waitMillis), () => nextAttempt(state))
}

const backoffMillis = (error: BackendError, attempts: number): number => {
  const exponent = error.reason._tag === "Unavailable" ? attempts : attempts - IMMEDIATE_RETRIES
  return exponent <= 0 ? 0 : Math.min(MAX_BACKOFF_MILLIS, BASE_BACKOFF_MILLIS * 2 ** Math.min(exponent, 16))
}

interface BodyResult<A> {
  readonly value: A
  readonly tx: Attempt
}

type AttemptOutcome<A, E> =
  | { readonly _tag: "Done"; readonly exit: Exit.Exit<A, E> }
  | {
    readonly _tag: "Failed"
    readonly error: BackendError
    readonly inCommit: boolean
    /** Whether it found that no earlier try had been applied. */
    readonly checkedMarker: boolean
  }

const failed = (error: BackendError, inCommit: boolean): AttemptOutcome<never, never> => ({
  _tag: "Failed",
  error,
  inCommit,
  checkedMarker: false
})

const runAttempt = <A, E>(state: RetryState<A, E>): Effect.Effect<AttemptOutcome<A, E>> =>
  Effect.uninterruptibleMask((restore) => {
    state.attempts++
    state.startedMillis = state.clock.currentTimeMillisUnsafe()
    const begun = evaluateEager(state.target.backend.begin)
    return isResolved(begun) ?
      runWithDriver(begun.value, state, state.startedMillis, restore) :
      Effect.matchEffect(begun, {
        onFailure: (error) => Effect.succeed(failed(error, false)),
        onSuccess: (driver) => runWithDriver(driver, state, state.clock.currentTimeMillisUnsafe(), restore)
      })
  })

/** A try from its driver's transaction on; `restore` lets it be interrupted where its caller may be. */
const runWithDriver = <A, E>(
  driver: DriverTransaction,
  state: RetryState<A, E>,
  timeMillis: number,
  restore: <B, F>(effect: Effect.Effect<B, F>) => Effect.Effect<B, F>
): Effect.Effect<AttemptOutcome<A, E>> => {
  const { body, results, isStrict, observer, marker, target, attempts } = state
  const id = makeAttemptId(target.backend.processId, state.transactionNumber, attempts)
  const options = { keyspace: target, attemptId: id, attemptNumber: attempts, timeMillis }
  const tx = new Attempt(driver, options)
  tx.maySpeculate = state.maySpeculate && !isStrict
  const attemptBody = provideAttempt(body, tx)
  const run = Effect.matchCauseEffect(restore(isStrict ? runTwiceAndCompare(driver, options, tx, body, attemptBody) : attemptBody), {
    onSuccess: (value) => commitAttempt(tx, value, state),
    onFailure: (cause) => finishFailedBody<A, E>(tx, cause, marker)
  })
  return Effect.onExitPrimitive(
    marker === undefined || attempts === 1
      ? run
      : recoverOrRun(tx, marker, restore(marker.readAppliedAttempt(tx, id)), run, observer, results),
    () => {
      state.hasSpeculated = tx.hasSpeculated
      return void tx.close()
    }
  )
}

const provideAttempt = <A, E>(body: Effect.Effect<A, E, Transaction>, tx: Attempt): Effect.Effect<A, E> =>
  Effect.updateContext(body, (context: Context.Context<never>) => Context.add(context, CurrentAttempt, tx))

/**
 * Runs a body once, as a part of what somebody else commits or not: nothing is told of it, and no hook runs. The driver's
 * commit hands over what there is to commit.
 */
export const runOnce = <A, E>(
  target: Keyspace,
  driver: DriverTransaction,
  body: Effect.Effect<A, E, Transaction>
): Effect.Effect<A, E | BackendError> =>
  Effect.uninterruptibleMask((restore) =>
    Effect.flatMap(Effect.all([Clock.currentTimeMillis, StrictMode]), ([timeMillis, isStrict]) => {
      const id = makeAttemptId(target.backend.processId, nextTransactionNumber(target.backend.processId), 1)
      const options = { keyspace: target, attemptId: id, attemptNumber: 1, timeMillis }
      const tx = new Attempt(driver, options)
      const attemptBody = provideAttempt(body, tx)
      const run = Effect.exit(restore(isStrict ? runTwiceAndCompare(driver, options, tx, body, attemptBody) : attemptBody))
      const finished = Effect.flatMap(run, (exit): Effect.Effect<A, E | BackendError> => {
        if (tx.failure !== undefined) return Effect.fail(tx.failure)
        if (Exit.isFailure(exit)) return exit
        for (const hook of tx.beforeCommit) hook()
        if (tx.failure !== undefined) return Effect.fail(tx.failure)
        return Effect.as(driver.commit(tx.toCommitRequest(), () => {}), exit.value)
      })
      return Effect.ensuring(finished, Effect.sync(() => tx.close()))
    })
  )

/** Runs a body after a rehearsal, and holds what they wrote against each other. */
const runTwiceAndCompare = <A, E>(
  driver: DriverTransaction,
  options: ConstructorParameters<typeof Attempt>[1],
  tx: Attempt,
  body: Effect.Effect<A, E, Transaction>,
  run: Effect.Effect<A, E>
): Effect.Effect<A, E> =>
  Effect.flatMap(dryRun(driver, options, body), (first) =>
    Effect.tap(run, () => {
      const impure = compareWrites(first, formatWrites(tx))
      return impure === undefined ? Effect.void : Effect.die(impure)
    }))

/** What an earlier try computed, if it was applied after all; else the next one runs (4). */
const recoverOrRun = <A, E>(
  tx: Attempt,
  marker: CommitMarker,
  readApplied: Effect.Effect<number>,
  run: Effect.Effect<AttemptOutcome<A, E>>,
  observer: TransactionObserver<A>,
  results: ReadonlyArray<BodyResult<A>>
): Effect.Effect<AttemptOutcome<A, E>> =>
  Effect.flatMap(Effect.exit(readApplied), (appliedAttempt): Effect.Effect<AttemptOutcome<A, E>> => {
    if (tx.failure !== undefined) return Effect.succeed(failed(tx.failure, false))
    if (Exit.isFailure(appliedAttempt)) return Effect.failCause(appliedAttempt.cause)
    const result = results[appliedAttempt.value]
    if (result === undefined) {
      return Effect.map(run, (outcome) => outcome._tag === "Failed" ? { ...outcome, hasLooked: true } : outcome)
    }
    marker.hasUnknownCommit = false
    const hookErrors: Array<unknown> = []
    runPreCommittedHooks(result, observer, hookErrors)
    runCommitHooks(result.tx, hookErrors)
    return reportHookErrors(hookErrors, { _tag: "Done", exit: Exit.succeed(result.value) })
  })

const runPreCommittedHooks = <A>(result: BodyResult<A>, observer: TransactionObserver<A>, hookErrors: Array<unknown>): void => {
  // whom the observer lets go finds the caches filled
  for (const hook of result.tx.onPreCommitted) runHook(hook, hookErrors)
  if (observer.onPreCommitted !== undefined) runHook(() => observer.onPreCommitted!(result.value), hookErrors)
}

const runCommitHooks = (tx: Attempt, hookErrors: Array<unknown>): void => {
  for (const hook of tx.onCommit) runHook(hook, hookErrors)
}

/** A hook is nobody else's fault: what it throws is kept for the report (3). */
const runHook = (hook: () => void, hookErrors: Array<unknown>): void => {
  try {
    trackStackDepth(hook)
  } catch (error) {
    hookErrors.push(error)
  }
}

/** The outcome of a try, once its hooks that threw are reported. */
const reportHookErrors = <A, E>(hookErrors: ReadonlyArray<unknown>, outcome: AttemptOutcome<A, E>): Effect.Effect<AttemptOutcome<A, E>> =>
  hookErrors.length === 0 ? Effect.succeed(outcome) : Effect.as(
    Effect.forEach(hookErrors, (error) => reportInternalError("commit_hook", "a hook of a commit threw", Cause.die(error)), { discard: true }),
    outcome
  )

/**
 * A failure is an answer too: it is given when what the body read is durable, and nothing else is written, by this try or
 * by an earlier one (4).
 */
const finishFailedBody = <A, E>(
  tx: Attempt,
  cause: Cause.Cause<E>,
  marker: CommitMarker | undefined
): Effect.Effect<AttemptOutcome<A, E>> => {
  if (tx.failure !== undefined) return Effect.succeed(failed(tx.failure, false))
  const exit = Exit.failCause(cause)
  if (Cause.hasInterrupts(cause)) {
    // a body may have interrupted itself for a wrong guess; a fiber that another one interrupts ends before its next try
    return Effect.succeed(tx.hasSpeculated ? failed(badGuess(), false) : { _tag: "Done", exit })
  }
  const fence = marker?.hasUnknownCommit === true ? marker.fence(tx.attemptId) : undefined
  return Effect.match(tx.driver.commit(fence ?? EMPTY_COMMIT, () => {}), {
    onSuccess: (): AttemptOutcome<A, E> => {
      if (marker !== undefined) marker.hasUnknownCommit = false
      return { _tag: "Done", exit }
    },
    onFailure: (error): AttemptOutcome<A, E> => failed(error, fence !== undefined)
  })
}

const EMPTY_COMMIT: CommitRequest = { mutations: [], readConflicts: [], writeConflicts: [], watches: [] }

const commitAttempt = <A, E>(
  tx: Attempt,
  value: A,
  { results, observer, marker, attempts }: RetryState<A, E>
): Effect.Effect<AttemptOutcome<A, E>> => {
  if (tx.failure !== undefined) return Effect.succeed(failed(tx.failure, false))
  for (const hook of tx.beforeCommit) hook()
  if (tx.hasWrites || marker?.hasUnknownCommit === true) marker?.write(tx)
  if (tx.failure !== undefined) return Effect.succeed(failed(tx.failure, false))
  const result: BodyResult<A> = { value, tx }
  if (marker !== undefined) results[attempts] = result
  let isPreCommitted = false
  const hookErrors: Array<unknown> = []
  const onPreCommitted = () => {
    if (isPreCommitted) return
    isPreCommitted = true
    runPreCommittedHooks(result, observer, hookErrors)
  }
  const onSuccess = () => {
    if (marker !== undefined) marker.hasUnknownCommit = false
    onPreCommitted()
    runCommitHooks(tx, hookErrors)
    return reportHookErrors<A, E>(hookErrors, { _tag: "Done", exit: Exit.succeed(value) })
  }
  const commit = evaluateEager(tx.driver.commit(tx.toCommitRequest(), onPreCommitted))
  return isResolved(commit)
    ? onSuccess()
    : Effect.matchEffect(commit, { onSuccess, onFailure: (error) => reportHookErrors(hookErrors, failed(error, true)) })
}
