/**
 * Decides whether and when a transaction makes another attempt after one has failed. Conflicts and short outages must
 * not reach the application, but a transaction that cannot succeed must end. Its error must never suggest that nothing
 * was written while a commit is _in doubt_, which means that its result is unknown, as after a lost connection.
 *
 * 1. A transaction gives up on an error that is not retryable, or when it has spent `RETRY_BUDGET_MILLIS` or
 *    `MAX_ATTEMPTS`. The option `maxAttempts` also ends it, unless a commit has had an unknown result.
 * 2. If it gives up after such a commit, it fails with that commit's error, even if a later attempt found the commit
 *    not applied. The commit can still arrive until a later attempt writes the _commit marker_, a key on which all
 *    attempts of the transaction conflict.
 * 3. An attempt is _deferred_ if other transactions may be the cause of its failure, so it counts neither for
 *    `maxAttempts` nor for `onRetry`. It had to let another writer of the same server go first (`NOT_GRANTED`,
 *    `reservation.ts`), or it was a `member` of a commit that several transactions share (`sharedCommit.ts`), which
 *    refused it or conflicted. The wait for other writers does not spend `RETRY_BUDGET_MILLIS`, but the delay after a
 *    conflict does.
 * 4. An attempt can run out of time because the store or the process has stalled, or because it does too much. A
 *    transaction that does the same in each attempt (`hasFixedSize`) gives up once such attempts have wasted
 *    `MAX_WASTED_OPERATIONS` reads and writes, so only a small one is retried for long.
 */
import * as Effect from "effect/Effect"
import { TRANSACTION_LIMIT_MILLIS } from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import { backendError, isRemovedError } from "../../../backend/shared/errors.ts"
import {
  backoffMillis,
  MAX_ATTEMPT_MILLIS,
  RETRY_BUDGET_MILLIS,
  sleepBeforeRetry
} from "../../../backend/shared/retries.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { hashString } from "../../../base/encoding/hashString.ts"
import type { Reservation } from "../contention/reservation.ts"
import { NOT_GRANTED } from "../contention/sharedCommit.ts"
import { isConflict, isFormatMismatch, SPLIT_ADVICE } from "../failures/failures.ts"
import type { FailedAttempt } from "./attemptOutcome.ts"
import type { TransactionState, TransactionTarget } from "./transactionState.ts"

/** An attempt id has two bytes for its number. With a repeated id, a commit marker would name the wrong attempt. */
const MAX_ATTEMPTS = 0xffff

/**
 * The reads and writes that timed-out attempts may waste (invariant 4). A whole import in one transaction reaches this
 * number in one attempt. A batch of the size that the guide recommends does not, and is retried after a stall.
 */
const MAX_WASTED_OPERATIONS = 10_000

/**
 * `RetryWhenGranted` waits for the transaction's turn among the writers of its servers, instead of for a fixed time.
 */
export type RetryDecision =
  | { readonly _tag: "GiveUp"; readonly error: BackendError }
  | { readonly _tag: "RetryAfter"; readonly delay: Effect.Effect<void> }
  | { readonly _tag: "RetryWhenGranted"; readonly reservation: Reservation }

/** Records a failed attempt in `state`, and returns what the transaction does next. */
export const decideRetry = <A, E>(state: TransactionState<A, E>, attempt: FailedAttempt): RetryDecision => {
  const { hasSpeculated, member, reservation, target } = state
  const error = member?.isAccepted === false ? NOT_GRANTED : attempt.error
  const hasSharedConflict = member !== undefined && isConflict(error)
  const isDeferred = error === NOT_GRANTED || hasSharedConflict
  recordFailure(state, error)

  if (state.wastedOperations >= MAX_WASTED_OPERATIONS) return giveUp(state, error)
  if (isDeferred) state.deferrals++
  else if (hasSpeculated && !error.isMaybeCommitted) {
    // The attempt has used a predicted value (`speculation.ts`). A wrong prediction must cause no visible error, so
    // this attempt does not count.
    state.attempts--
    return { _tag: "RetryAfter", delay: Effect.void }
  }

  const isInDoubt = attempt.inCommit && error.isMaybeCommitted
  if (isInDoubt) recordUnknownCommit(state, error)
  const isLeftToRecovery = needsRecovery(target, error)
  if (isLeftToRecovery) target.recovery?.recordRefusal()
  state.spentMillis += Math.min(MAX_ATTEMPT_MILLIS, state.clock.currentTimeMillisUnsafe() - state.startedMillis)
  if (isConflict(error) && error !== NOT_GRANTED) recordConflict(state)

  const canResolveDoubt = isInDoubt && state.commitMarker !== undefined
  const isRetryable = error.isRetryable || isLeftToRecovery || canResolveDoubt
  if (!isRetryable || isExhausted(state)) return giveUp(state, error)

  if (!isDeferred) state.options.onRetry?.(error, countedAttempts(state))
  if (reservation !== undefined && isConflict(error)) return { _tag: "RetryWhenGranted", reservation }
  reservation?.leave()
  return { _tag: "RetryAfter", delay: backOff(state, error) }
}

/**
 * Whether a transaction that does the same in each attempt has run out of time (invariant 4). The error alone does not
 * show that, because another transaction's range clear can cause `TransactionTooOld` at once.
 */
const hasOutgrownTimeLimit = <A, E>(state: TransactionState<A, E>, error: BackendError): boolean =>
  state.options.hasFixedSize === true && error.reason._tag === "TransactionTooOld" &&
  attemptMillis(state) >= TRANSACTION_LIMIT_MILLIS

const withTimeLimitAdvice = <A, E>({ wastedOperations }: TransactionState<A, E>, error: BackendError): BackendError => {
  if (wastedOperations === 0 || error.reason._tag !== "TransactionTooOld") return error
  const problem = `the transaction exceeded its limit of ${TRANSACTION_LIMIT_MILLIS} ms, and has written nothing`
  const advice = wastedOperations < MAX_WASTED_OPERATIONS ? "Retry it if the store was slow, or make it shorter. " : ""
  return backendError("TransactionTooOld", `${problem}. ${advice}${SPLIT_ADVICE}`, { cause: error })
}

const recordFailure = <A, E>(state: TransactionState<A, E>, error: BackendError): void => {
  state.hasFailed = true
  state.hasSpeculated = false
  state.member = undefined
  if (hasOutgrownTimeLimit(state, error)) state.wastedOperations += state.operations
  state.operations = 0
  // A driver can also report a response that takes too long as a lost connection.
  if (error.reason._tag === "TransactionTooOld" || attemptMillis(state) > TRANSACTION_LIMIT_MILLIS) state.timeouts++
}

const recordUnknownCommit = <A, E>(state: TransactionState<A, E>, error: BackendError): void => {
  state.unknownCommitError = error
  if (state.commitMarker !== undefined) state.commitMarker.hasUnknownCommit = true
}

/**
 * Returns whether an error says that the tenant is removed or has another format. `recovery/recovery.ts` decides
 * whether that is final, because it can create a tenant again that the store has lost.
 */
const needsRecovery = ({ recovery }: TransactionTarget, error: BackendError): boolean => {
  if (recovery === undefined) return false
  if (isRemovedError(error)) return true
  return isFormatMismatch(error) && recovery.finalError === undefined
}

/** Counts a conflict. The reservation may delay the next attempt, and that time is taken from the budget. */
const recordConflict = <A, E>(state: TransactionState<A, E>): void => {
  state.conflicts++
  state.spentMillis += state.reservation?.recordConflict(attemptMillis(state), attemptRandom(state)) ?? 0
}

const isExhausted = <A, E>(state: TransactionState<A, E>): boolean => {
  if (state.spentMillis > RETRY_BUDGET_MILLIS || state.attempts >= MAX_ATTEMPTS) return true
  // Only a further attempt can find out whether the commit was applied.
  if (state.unknownCommitError !== undefined) return false
  return countedAttempts(state) >= (state.options.maxAttempts ?? Infinity)
}

const giveUp = <A, E>(state: TransactionState<A, E>, error: BackendError): RetryDecision => {
  if (state.unknownCommitError === undefined) return { _tag: "GiveUp", error: withTimeLimitAdvice(state, error) }
  state.target.recovery?.recordUnknown(state.attemptId)
  return { _tag: "GiveUp", error: state.unknownCommitError }
}

/** Returns the wait before the next attempt, and takes its time from the budget. */
const backOff = <A, E>(state: TransactionState<A, E>, error: BackendError): Effect.Effect<void> => {
  const millis = backoffMillis(error, countedAttempts(state), attemptRandom(state))
  state.spentMillis += millis
  return sleepBeforeRetry(error, millis)
}

const countedAttempts = <A, E>(state: TransactionState<A, E>): number => state.attempts - state.deferrals

const attemptMillis = <A, E>({ clock, startedMillis }: TransactionState<A, E>): number =>
  Math.max(1, clock.currentTimeMillisUnsafe() - startedMillis)

/** Returns a number from 0 to 1 that is different for each attempt. */
const attemptRandom = <A, E>({ attemptId }: TransactionState<A, E>): number => {
  const hash = hashString(Bytes.toLatin1(attemptId)) >>> 0
  return (hash % 1_000) / 1_000
}
