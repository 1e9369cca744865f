/**
 * The retry loop that runs every transaction, on every backend: begin, run the body, commit, and repeat after a
 * retryable error.
 *
 * Owner: the calling fiber owns its attempt. The driver's transaction is closed on every exit path.
 *
 * 1. An attempt with a store failure commits nothing, even if the body caught the failure (rule R3 in
 *    `docs/decisions/0000-rules.md`).
 * 2. A commit that has started runs to its end, and runs the hooks if it was applied. If the calling fiber is
 *    interrupted, it waits for that only briefly (`storeWaits.ts`), and the commit then owns the attempt.
 * 3. `onPreCommitted` hooks run once, when the writes become visible to later transactions of this process. `onCommit`
 *    hooks run once, when the commit is durable. A read-only attempt also commits, so the data it read is durable when
 *    it succeeds. A hook that throws is reported as an internal error, and affects neither the other hooks nor the
 *    transaction.
 * 4. On stores where a commit result can be unknown, every attempt after the first commit reads the commit marker before it
 *    runs the body (rule R1, `commitMarkers.ts`). If an earlier attempt was applied, its watches fire, because the
 *    driver has discarded them.
 * 5. The loop ends on success, on a non-retryable error, or when it has spent `RETRY_BUDGET_MILLIS` or `MAX_ATTEMPTS`.
 *    `TransactionObserver.maxAttempts` also ends it, unless a commit has had an unknown result. If the loop gives up after
 *    such a commit, it fails with the unknown-commit error, even if a later attempt found the commit not applied. The
 *    commit can still arrive until the marker is written. One attempt spends at most `MAX_ATTEMPT_MILLIS` of the budget,
 *    so a long pause of the process does not by itself end the loop.
 * 6. A transaction first waits for a slot on the store (`storeLoad.ts`), and each attempt for its turn on the CPU
 *    (`../../base/runtime/scheduler.ts`). The fiber also yields if the stack is deep (`../../base/runtime/stackDepth.ts`).
 * 7. After a change of the store or a removal of the tenant, an attempt starts only when its tenant layer has recovered (`recovery.ts`).
 * 8. A transaction that writes and uses contended objects commits only in its turn (`reservation.ts`). Waiting for that
 *    turn does not spend the retry budget, unless the transaction itself backs off. An attempt is deferred if it is not
 *    in its turn, or if its shared commit (`sharedCommit.ts`) refuses it or conflicts. Its own keys may not be the cause, so
 *    it counts neither for `maxAttempts` nor for `onRetry`.
 * 9. A `TestClock` does not move while attempts are in progress (`../../base/runtime/testTime.ts`).
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import { memoize } from "effect/Function"
import { type DriverTransaction, TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { confirmReads } from "../../backend/shared/confirmReads.ts"
import { isRemovedError } from "../../backend/shared/errors.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { readSequenceNumber, writeSequenceId } from "../../base/encoding/sequenceId.ts"
import { applyJitter } from "../../base/runtime/backgroundLoop.ts"
import { sleepAfterContention } from "../../base/runtime/clock.ts"
import { evaluateEager, isResolved } from "../../base/runtime/eager.ts"
import { withoutPreemption } from "../../base/runtime/handlerScheduler.ts"
import { getScheduler, isManualClock, waitToContinue, waitToStart } from "../../base/runtime/scheduler.ts"
import { isStackDeep } from "../../base/runtime/stackDepth.ts"
import { getTestTime } from "../../base/runtime/testTime.ts"
import { withFinalizer } from "../../base/runtime/withFinalizer.ts"
import { CurrentWorkClass, CurrentWorkSource, type WorkClass } from "../../base/runtime/workClass.ts"
import { Attempt, type AttemptHistory, type Keyspace } from "./attempt.ts"
import {
  type AttemptOutcome,
  type BodyResult,
  commitAttempt,
  failed,
  finishFailedBody,
  recoverOrRun
} from "./attemptOutcome.ts"
import type { CommitMarker, CommitMarkerPool } from "./commitMarkers.ts"
import type { Contention } from "./contention.ts"
import { isFormatMismatch, isStoreFailure } from "./failures.ts"
import { dieIfInHandler } from "./handlerGuard.ts"
import { Reservation, type RunSeparately } from "./reservation.ts"
import { provideAttempt, type Transaction, withAttempt } from "./service.ts"
import { type Member, NOT_IN_TURN } from "./sharedCommit.ts"
import { getStoreLoad, StoreSlot } from "./storeLoad.ts"
import { completeWrite, type Restore } from "./storeWaits.ts"
import { runTwiceAndCompare, StrictMode } from "./strictMode.ts"

/** Total time for retries. It is longer than any store's own timeout, but short enough for an interactive caller. */
const RETRY_BUDGET_MILLIS = 30_000

/** An attempt id has two bytes for its number. With a repeated id, a commit marker would name the wrong attempt. */
const MAX_ATTEMPTS = 0xffff

/**
 * Maximum amount of `RETRY_BUDGET_MILLIS` that one attempt can spend. A longer attempt means that the process was
 * paused.
 */
const MAX_ATTEMPT_MILLIS = 2 * TRANSACTION_LIMIT_MILLIS

/**
 * Number of conflicts that are retried after a yield, without backoff. A conflict means that another transaction made
 * progress.
 */
const IMMEDIATE_RETRIES = 16

const BASE_BACKOFF_MILLIS = 1
const MAX_BACKOFF_MILLIS = 200

/** The part of a tenant layer's `Recovery` that transactions wait for (invariant 7). */
export interface RecoveryGate {
  /** Whether the store has changed since the last recovery. */
  readonly isPending: boolean
  /** The error of a layer that has stopped because its tenant is gone or has another format. */
  readonly finalError: BackendError | undefined
  readonly await: Effect.Effect<void, BackendError>
  /** Makes a recovery pending, which stops the layer if its tenant was removed or has another format. */
  recordRefusal(): void
  /** Records a transaction that has failed with an unknown result. */
  recordUnknown(attemptId: Uint8Array): void
}

/** A keyspace with its commit markers. The markers are `undefined` if commit results are always known. */
export interface TransactionTarget extends Keyspace {
  readonly commitMarkers: CommitMarkerPool | undefined
  /** Absent for the transactions that need not wait for a recovery. */
  readonly recovery?: RecoveryGate | undefined
  /** Counts the attempts that have written, except those of polls. */
  readonly writes?: { count: number } | undefined
}

/** Callbacks and options for a caller that runs a transaction on behalf of a server. */
export interface TransactionObserver<A> {
  /** Called when the writes are visible to later transactions of this process. The commit can still fail. */
  readonly onPreCommitted?: (value: A) => void
  /** Called when an attempt has failed and will be retried. */
  readonly onRetry?: (error: BackendError, attempts: number) => void
  /** Maximum number of attempts. A lone inline call uses 1. */
  readonly maxAttempts?: number
  /** Chooses the delays after conflicts, in place of the default backoff. */
  readonly contention?: Contention | undefined
  /** Default: the class of the calling fiber. */
  readonly workClass?: WorkClass
  /** Called if the transaction must wait for its slot on the store. */
  readonly onWait?: (slot: StoreSlot) => void
  /** Whether the body can run the application's code, which strict mode then checks (`strictMode.ts`). */
  readonly runsUserCode?: boolean
  /** Whether a poll runs the transaction. Its writes then do not keep polls running (`../../base/runtime/polling.ts`). */
  readonly isPoll?: boolean
}

/** The next transaction number of each backend instance, keyed by its unique `processId`. */
export const transactionCounter = memoize((_processId: Uint8Array) => ({ next: 0 }))

/** Returns a unique attempt id: the transaction id (20 bytes) and the attempt number (2 bytes). */
const makeAttemptId = (processId: Uint8Array, transactionNumber: number, attempts: number): Uint8Array => {
  const id = new Uint8Array(22)
  writeSequenceId(id, processId, transactionNumber)
  Bytes.writeUint16(id, 20, attempts)
  return id
}

/** Returns a test for the ids of the transactions that a backend has begun so far. */
export const transactionsSoFar = ({ processId }: Keyspace["backend"]): (id: Uint8Array) => boolean => {
  const { next } = transactionCounter(processId)
  return (id) => (readSequenceNumber(id, processId) ?? Infinity) < next
}

/** Runs `body` as one transaction. Dies if it is called from a handler or another pure callback (`handlerGuard.ts`). */
export const transact = <A, E>(
  target: TransactionTarget,
  body: Effect.Effect<A, E, Transaction>,
  observer: TransactionObserver<A> = {}
): Effect.Effect<A, E | BackendError> =>
  Effect.withFiber((fiber) =>
    dieIfInHandler(fiber, "a separate transaction") ?? transactIn(fiber, target, body, observer)
  )

/** Like `transact`, for a body that is a function of the attempt. */
export const runTransaction = <A, E>(
  target: TransactionTarget,
  body: (tx: Attempt, context: Context.Context<never>) => Effect.Effect<A, E, Transaction>,
  observer?: TransactionObserver<A>
): Effect.Effect<A, E | BackendError> => transact(target, withAttempt(body), observer)

/**
 * Like `transact`, for a caller that already has the current fiber and has checked that it is not in a pure callback.
 */
export const transactIn = <A, E>(
  fiber: Fiber.Fiber<unknown, unknown>,
  target: TransactionTarget,
  body: Effect.Effect<A, E, Transaction>,
  observer: TransactionObserver<A> = {}
): Effect.Effect<A, E | BackendError> => {
  const scheduler = getScheduler(fiber.getRef(Clock.Clock))
  const workClass = observer.workClass ?? fiber.getRef(CurrentWorkClass)
  // The holders of slots can wait for a recovery, so the transactions that run during one take no slot.
  const needsSlot = workClass !== "liveness" && target.recovery !== undefined
  if (scheduler === undefined) return runRetryLoop(fiber, target, body, observer, undefined)
  const transaction: Effect.Effect<A, E | BackendError> = withFinalizer((setFinalizer) => {
    if (!needsSlot) {
      scheduler.countTransactions(workClass, 1)
      setFinalizer(() => {
        scheduler.countTransactions(workClass, -1)
      })
      return runRetryLoop(fiber, target, body, observer, undefined)
    }
    const source = fiber.getRef(CurrentWorkSource) ?? target.services
    const slot = new StoreSlot(getStoreLoad(scheduler, target.backend), source, workClass)
    let hasStarted = false
    setFinalizer((exit) => {
      // A transaction can also fail before its first attempt, when it cannot create its commit marker.
      if (Exit.isFailure(exit) && hasStarted) slot.load.recordError(Cause.squash(exit.cause))
      slot.release()
    })
    const run = () => {
      hasStarted = true
      return runRetryLoop(fiber, target, body, observer, slot)
    }
    if (!slot.isWaiting) return run()
    observer.onWait?.(slot)
    return Effect.flatMap(slot.await(fiber.context, RETRY_BUDGET_MILLIS), run)
  })
  return withoutPreemption(fiber, transaction)
}

/** Runs the attempts of a transaction that holds its slot, or needs none. */
const runRetryLoop = <A, E>(
  fiber: Fiber.Fiber<unknown, unknown>,
  target: TransactionTarget,
  body: Effect.Effect<A, E, Transaction>,
  observer: TransactionObserver<A>,
  slot: StoreSlot | undefined
): Effect.Effect<A, E | BackendError> => {
  const clock = fiber.getRef(Clock.Clock)
  // The batches of servers name their class, and their handlers can wait only for the store.
  if (observer.runsUserCode === true && observer.workClass === undefined) slot?.watchBody(fiber.context)
  const begin = (marker: CommitMarker | undefined) => {
    const state: RetryState<A, E> = {
      target,
      body,
      observer,
      marker,
      clock,
      slot,
      workClass: slot?.workClass ?? observer.workClass ?? fiber.getRef(CurrentWorkClass),
      isStrict: observer.runsUserCode === true && fiber.getRef(StrictMode),
      transactionNumber: transactionCounter(target.backend.processId).next++,
      results: [],
      attempts: 0,
      startedMillis: 0,
      spentMillis: 0,
      timeouts: 0,
      unknownCommitError: undefined,
      interruptedCommit: undefined,
      hasSpeculated: false,
      maySpeculate: true,
      reservation: undefined,
      deferrals: 0,
      member: undefined,
      retained: undefined
    }
    return Effect.onExitPrimitive(nextAttempt(state), () => {
      state.reservation?.close()
    })
  }
  return target.commitMarkers === undefined ? begin(undefined) : target.commitMarkers.withMarker(target, clock, begin)
}

/** Like `transact`, and calls `onStoreFailure` for each attempt that fails through the store's fault. */
export const transactReportingFailures = <A>(
  target: TransactionTarget,
  body: Effect.Effect<A, never, Transaction>,
  onStoreFailure: () => void,
  observer?: Pick<TransactionObserver<A>, "workClass">
): Effect.Effect<A, BackendError> => {
  const report = (error: BackendError) => {
    if (isStoreFailure(error)) onStoreFailure()
  }
  return Effect.tapError(
    transact(target, body, { ...observer, onRetry: report }),
    (error) => Effect.sync(() => report(error))
  )
}

/** The state of one transaction across its attempts. */
interface RetryState<A, E> extends AttemptHistory {
  readonly target: TransactionTarget
  readonly body: Effect.Effect<A, E, Transaction>
  readonly observer: TransactionObserver<A>
  readonly marker: CommitMarker | undefined
  readonly clock: Clock.Clock
  readonly slot: StoreSlot | undefined
  readonly workClass: WorkClass
  readonly isStrict: boolean
  readonly transactionNumber: number
  /** The body results of attempts whose commits may have been applied, indexed by attempt number. */
  readonly results: Array<BodyResult<A>>
  attempts: number
  /** Start time of the latest attempt. */
  startedMillis: number
  /** The error of the latest attempt whose commit had an unknown result. */
  unknownCommitError: BackendError | undefined
  /** The commit that was in flight when the calling fiber was interrupted (invariant 2). */
  interruptedCommit: Fiber.Fiber<AttemptOutcome<A, E>> | undefined
  /**
   * `hasSpeculated` is whether the latest attempt used a speculative read. `maySpeculate` is whether the next attempt
   * may use speculative reads (`speculation.ts`).
   */
  hasSpeculated: boolean
  maySpeculate: boolean
  reservation: Reservation | undefined
  /** Number of deferred attempts (invariant 8). */
  deferrals: number
  /** The driver of the current attempt, if that is part of a shared commit. */
  member: Member | undefined
}

const nextAttempt = <A, E>(state: RetryState<A, E>): Effect.Effect<A, E | BackendError> => {
  const attempt = runAttempt(state)
  state.slot?.beginAttempt()
  const run = getTestTime(state.clock)?.holdFor(attempt, state.target.backend.name !== "memory") ?? attempt
  // A shared commit goes before the waiters, because its risk of a conflict grows with its duration.
  const wait = state.member === undefined ? waitToStart : waitToContinue
  const pause = wait(state.clock, state.workClass) ?? (isStackDeep() ? Effect.yieldNow : undefined)
  return Effect.flatMap(pause === undefined ? run : Effect.andThen(pause, run), (outcome) => {
    state.slot?.endAttempt(outcome._tag === "Failed" ? outcome.error : undefined)
    return outcome._tag === "Done" ? outcome.exit : retryOrFail(state, outcome)
  })
}

/** Starts the next attempt after a failure, or fails the transaction (invariant 5). */
const retryOrFail = <A, E>(
  state: RetryState<A, E>,
  { error: failure, inCommit }: Extract<AttemptOutcome<A, E>, { readonly _tag: "Failed" }>
): Effect.Effect<A, E | BackendError> => {
  const { clock, observer, marker, reservation, target } = state
  const error = state.member?.isAccepted === false ? NOT_IN_TURN : failure
  const isDeferred = error === NOT_IN_TURN || (state.member !== undefined && error.reason._tag === "Conflict")
  state.member = undefined
  if (isDeferred) state.deferrals++
  const attempts = state.attempts - state.deferrals
  const isSpeculationFailure = state.hasSpeculated && !error.isMaybeCommitted && !isDeferred
  state.maySpeculate = state.hasSpeculated = false
  // A driver can also report a response that takes too long as a lost connection.
  if (error.reason._tag === "TransactionTooOld" || attemptMillis(state) > TRANSACTION_LIMIT_MILLIS) state.timeouts++
  if (isSpeculationFailure) {
    state.attempts--
    return nextAttempt(state)
  }
  if (inCommit && error.isMaybeCommitted) {
    state.unknownCommitError = error
    if (marker !== undefined) marker.hasUnknownCommit = true
  }
  state.spentMillis += Math.min(MAX_ATTEMPT_MILLIS, clock.currentTimeMillisUnsafe() - state.startedMillis)
  if (reservation !== undefined && error.reason._tag === "Conflict" && error !== NOT_IN_TURN) {
    state.spentMillis += reservation.recordConflict(attemptMillis(state), attemptRandom(state))
  }
  const isExhausted = state.spentMillis > RETRY_BUDGET_MILLIS || state.attempts >= MAX_ATTEMPTS ||
    (state.unknownCommitError === undefined && attempts >= (observer.maxAttempts ?? Infinity))
  // The recovery decides, because it creates a directory again that the store has lost.
  const isRefusal = target.recovery !== undefined &&
    (isRemovedError(error) || (isFormatMismatch(error) && target.recovery.finalError === undefined))
  if (isRefusal) target.recovery.recordRefusal()
  const retryable = error.isRetryable || isRefusal || (error.isMaybeCommitted && marker !== undefined && inCommit)
  if (isExhausted || !retryable) {
    // If an attempt may have been applied, the transaction fails with that attempt's error instead of the latest one.
    if (state.unknownCommitError === undefined) return Effect.fail(error)
    target.recovery?.recordUnknown(makeAttemptId(target.backend.processId, state.transactionNumber, state.attempts))
    return Effect.fail(state.unknownCommitError)
  }
  if (!isDeferred) observer.onRetry?.(error, attempts)
  if (reservation !== undefined && error.reason._tag === "Conflict") return retryInTurn(state, reservation)
  reservation?.leave()
  const random = attemptRandom(state)
  const waitMillis = observer.contention !== undefined && error.reason._tag === "Conflict" && !isManualClock(clock)
    ? observer.contention.delayMillis(state.attempts, attemptMillis(state), clock.currentTimeMillisUnsafe(), random)
    : backoffMillis(error, attempts, random)
  state.spentMillis += waitMillis
  if (waitMillis === 0) return Effect.flatMap(Effect.yieldNow, () => nextAttempt(state))
  // Another process's range clear can make a snapshot too old.
  const isContention = error.reason._tag === "Conflict" || error.reason._tag === "TransactionTooOld"
  const wait = isContention ? sleepAfterContention(waitMillis) : Effect.sleep(waitMillis)
  return Effect.flatMap(wait, () => nextAttempt(state))
}

/** Returns a number from 0 to 1 that is different for each attempt. */
const attemptRandom = <A, E>({ attempts, target, transactionNumber }: RetryState<A, E>): number =>
  (Bytes.hash(Bytes.toLatin1(makeAttemptId(target.backend.processId, transactionNumber, attempts))) >>> 0) % 1_000 /
  1_000

const attemptMillis = <A, E>({ clock, startedMillis }: RetryState<A, E>): number =>
  Math.max(1, clock.currentTimeMillisUnsafe() - startedMillis)

/** Waits for the transaction's next turn, and starts the next attempt (invariant 8). */
const retryInTurn = <A, E>(state: RetryState<A, E>, reservation: Reservation): Effect.Effect<A, E | BackendError> => {
  // Repeating the request for a pause is harmless, so it needs no commit marker. It runs in the transaction's slot.
  const target = { ...state.target, commitMarkers: undefined }
  const runSeparately: RunSeparately = (body) =>
    Effect.withFiber((fiber) =>
      Effect.orElseSucceed(
        runRetryLoop(fiber, target, withAttempt(body), { maxAttempts: 1 }, undefined),
        () => undefined
      )
    )
  return Effect.flatMap(reservation.awaitTurn(runSeparately), (member) => {
    state.member = member
    return nextAttempt(state)
  })
}

/** Commits an attempt, or makes it conflict if it is not its turn (invariant 8). */
const commitInTurn = <A, E>(tx: Attempt, value: A, state: RetryState<A, E>): Effect.Effect<AttemptOutcome<A, E>> => {
  const { observer, target: { writes } } = state
  if (writes !== undefined && observer.isPoll !== true && tx.hasWrites) writes.count++
  const objects = tx.contendedObjects
  if (objects === undefined || !tx.hasWrites || tx.failure !== undefined) return commitAttempt(tx, value, state)
  state.reservation ??= new Reservation(tx, state.clock)
  const isAdmitted = state.reservation.admit(tx, objects, state.member !== undefined)
  return isAdmitted ? commitAttempt(tx, value, state) : Effect.succeed(failed(NOT_IN_TURN, false))
}

/** The delay after a conflict is random. The losers would otherwise retry together, and only one would commit per delay. */
const backoffMillis = ({ reason }: BackendError, attempts: number, random: number): number => {
  const exponent = reason._tag === "Unavailable" ? attempts : attempts - IMMEDIATE_RETRIES
  const millis = exponent <= 0 ? 0 : Math.min(MAX_BACKOFF_MILLIS, BASE_BACKOFF_MILLIS * 2 ** Math.min(exponent, 16))
  return reason._tag === "Conflict" ? Math.ceil(millis * (0.5 + random)) : applyJitter(millis, random)
}

const runAttempt = <A, E>(state: RetryState<A, E>): Effect.Effect<AttemptOutcome<A, E>> =>
  Effect.uninterruptibleMask((restore) => {
    state.attempts++
    state.startedMillis = state.clock.currentTimeMillisUnsafe()
    const beginResult = state.member === undefined
      ? evaluateEager(state.target.backend.begin)
      : Effect.succeed(state.member)
    return isResolved(beginResult) ?
      runWithDriver(beginResult.value, state, state.startedMillis, restore) :
      Effect.matchEffect(beginResult, {
        onFailure: (error) => Effect.succeed(failed(error, false)),
        onSuccess: (driver) => runWithDriver(driver, state, state.clock.currentTimeMillisUnsafe(), restore)
      })
  })

/** Runs one attempt on an open driver transaction. `restore` restores the caller's interruptibility. */
const runWithDriver = <A, E>(
  driver: DriverTransaction,
  state: RetryState<A, E>,
  timeMillis: number,
  restore: Restore
): Effect.Effect<AttemptOutcome<A, E>> => {
  const { body, results, isStrict, observer, marker, target, attempts } = state
  // This check follows `begin`, which can itself detect a change.
  if (target.recovery?.isPending === true) {
    driver.close()
    state.member = undefined
    return restore(runAfterRecovery(state, target.recovery))
  }
  const id = makeAttemptId(target.backend.processId, state.transactionNumber, attempts)
  const tx = new Attempt(driver, {
    keyspace: target,
    attemptId: id,
    attemptNumber: attempts,
    timeMillis,
    history: state,
    earlier: state.member?.earlier
  })
  if (state.member !== undefined) state.member.tx = tx
  const testTime = observer.isPoll === true ? undefined : getTestTime(state.clock)
  if (testTime !== undefined) {
    tx.onCommit.push(() => {
      if (tx.hasWrites) testTime.recordWrite()
    })
  }
  tx.workClass = state.workClass
  if (state.workClass === "liveness") driver.markUrgent?.()
  if (state.slot !== undefined) state.slot.runningBody = tx
  tx.maySpeculate = state.maySpeculate && !isStrict
  const run = Effect.matchCauseEffect(
    restore(isStrict ? runTwiceAndCompare(tx, body) : provideAttempt(body, tx)),
    {
      onSuccess: (value) => finishCommit(commitInTurn(tx, value, state), state, restore),
      // A fiber that was interrupted from outside ends at `restore`, without waiting for the store.
      onFailure: (cause) =>
        Effect.flatMapEager(
          Cause.hasInterrupts(cause) ? restore(Effect.void) : Effect.void,
          () => finishCommit(finishFailedBody<A, E>(tx, cause, marker), state, restore)
        )
    }
  )
  return Effect.onExitPrimitive(
    marker === undefined || attempts === 1 || results.length === 0
      ? run
      : recoverOrRun(tx, marker, restore, run, observer, results),
    () => {
      state.hasSpeculated = tx.hasSpeculated
      if (state.interruptedCommit === undefined) tx.close()
      else closeAfterCommit(tx, tx.hasWrites || marker?.hasUnknownCommit ? marker : undefined, state.interruptedCommit)
      return undefined
    }
  )
}

/** Waits for a commit, which continues if the calling fiber is interrupted (invariant 2). */
const finishCommit = <A, E>(
  commit: Effect.Effect<AttemptOutcome<A, E>>,
  state: RetryState<A, E>,
  restore: Restore
): Effect.Effect<AttemptOutcome<A, E>> => {
  if (state.slot !== undefined) state.slot.runningBody = undefined
  return isResolved(commit)
    ? commit
    : completeWrite(state.target.backend, commit, restore, (fiber) => state.interruptedCommit = fiber)
}

/**
 * Ends the attempt of an interrupted fiber when its commit has ended. No fiber will await its watches.
 * `marker` is absent if the commit cannot write it.
 */
const closeAfterCommit = <A, E>(
  tx: Attempt,
  marker: CommitMarker | undefined,
  commit: Fiber.Fiber<AttemptOutcome<A, E>>
): void => {
  if (marker !== undefined) marker.interruptedCommit = commit
  commit.addObserver((exit) => {
    const isUnknown = Exit.isFailure(exit) || (exit.value._tag === "Failed" && exit.value.error.isMaybeCommitted)
    if (isUnknown && marker !== undefined) marker.hasUnknownCommit = true
    for (const watch of tx.watches) watch.onCancel?.()
    tx.close()
  })
}

/** Waits for the recovery, and then starts the attempt again without counting it twice (invariant 7). */
const runAfterRecovery = <A, E>(state: RetryState<A, E>, recovery: RecoveryGate): Effect.Effect<AttemptOutcome<A, E>> =>
  Effect.matchEffect(recovery.await, {
    onFailure: (error) => Effect.succeed(failed(error, false)),
    onSuccess: () => {
      state.attempts--
      return runAttempt(state)
    }
  })

/**
 * Runs `body` once inside a caller-managed transaction, without retries and without running `onPreCommitted` or
 * `onCommit` hooks. The driver's `commit` only stages the writes, and the application decides whether they are
 * committed. Staging is one statement and has no hooks, so it can be interrupted.
 */
export const runOnce = <A, E>(
  target: Keyspace,
  driver: DriverTransaction,
  body: Effect.Effect<A, E, Transaction>
): Effect.Effect<A, E | BackendError> =>
  Effect.uninterruptibleMask((restore) =>
    Effect.flatMap(Effect.all([Clock.currentTimeMillis, StrictMode]), ([timeMillis, isStrict]) => {
      const id = makeAttemptId(target.backend.processId, transactionCounter(target.backend.processId).next++, 1)
      const tx = new Attempt(driver, { keyspace: target, attemptId: id, attemptNumber: 1, timeMillis })
      const run = Effect.exit(restore(isStrict ? runTwiceAndCompare(tx, body) : provideAttempt(body, tx)))
      const finished = Effect.flatMap(run, (exit): Effect.Effect<A, E | BackendError> => {
        if (tx.failure !== undefined) return Effect.fail(tx.failure)
        for (const hook of tx.onResult) hook()
        if (Exit.isFailure(exit)) return Effect.andThen(restore(Effect.suspend(() => confirmReads(driver))), exit)
        for (const hook of tx.beforeCommit) hook()
        if (tx.failure !== undefined) return Effect.fail(tx.failure)
        return Effect.as(restore(driver.commit(tx.toCommitRequest(), () => {})), exit.value)
      })
      return Effect.ensuring(finished, Effect.sync(() => tx.close()))
    })
  )
