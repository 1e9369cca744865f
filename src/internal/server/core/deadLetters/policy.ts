/**
 * The policy for a message that fails: whose fault the failure is, and what happens to the message. `judgeFailure` is
 * pure, and its callers store and log its verdict.
 *
 * A queued message blocks those behind it, so one that keeps failing must become a dead letter. But a failure counts as
 * a delivery attempt only if the message is at fault. Otherwise an outage or another server's full queue would turn valid
 * messages into dead letters.
 */
import * as Cause from "effect/Cause"
import type { BackendError } from "../../../../BackendError.ts"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import { isCausedByTransaction, isStoreFailure } from "../../../store/transaction/failures/failures.ts"
import { ImpureTransaction } from "../../../store/transaction/guards/strictMode.ts"
import type { Options } from "../../definition/model/model.ts"
import { type Blockage, findBlockage, hasRejectedData } from "../handlers/backpressure.ts"
import { isImpure } from "./impureMessages.ts"

export type Thresholds = Pick<Options, "deadLetterThreshold" | "maxCallCrashes">

/** For an operator's tools, which do not know the options of a server. */
export const NO_THRESHOLDS: Thresholds = { deadLetterThreshold: Infinity, maxCallCrashes: Infinity }

export interface FailedMessage {
  /**
   * Where the message is. An inline call is tried without the queue, and is enqueued if it must be retried. An
   * out-of-band message (priority or info) is never stored, even while it holds the lock.
   */
  readonly place: "queue" | "lock" | "inline" | "outOfBand"
  /** The failed delivery attempts before this failure. */
  readonly attempts: number
  /** Whether the failure is in the ordinary handler of a call. It is not if the call is undecodable or holds the lock. */
  readonly isInCallHandler?: boolean
  /** How many of `attempts` were crashes of such a handler. Default: 0. */
  readonly crashes?: number | undefined
}

/** What a transaction was doing when it failed. */
interface Progress {
  /** Whether it was loading the stored state, or writing a migrated one. */
  readonly isInStateTransfer: boolean
  /** Whether the message's handler has used much of the transaction's time. */
  readonly isHandlerSlow: boolean
}

/** `hasStoreFailed` says that the store has also failed the library's own transactions for this server. */
export type Failure =
  /** The application's code has failed, or the message cannot be decoded. */
  | { readonly _tag: "Crash"; readonly cause: Cause.Cause<unknown>; readonly hasStoreFailed?: boolean }
  /** The transaction that handles the message has failed. */
  | { readonly _tag: "Transaction"; readonly error: BackendError; readonly progress: Progress }
  /** The lock has ended without an outcome: it was broken, or its handler has used up its reruns. */
  | { readonly _tag: "LockLost"; readonly hasStoreFailed?: boolean }

export interface Verdict {
  /**
   * - `outside`: the store, the stored state, or a condition that blocks the message
   * - `data`: a limit or an index rejects the message's data
   * - `impurity`: the handler has tried a side effect
   * - `handler`: any other failure of the message
   */
  readonly fault: "outside" | "data" | "impurity" | "handler"
  /** With `awaitFix`, the message stays queued, but this process does not run it again by itself. */
  readonly fate: "retry" | "awaitFix" | "deadLetter" | "drop"
  /** The failed delivery attempts after this failure. */
  readonly attempts: number
  /** How many of those were crashes of a call's ordinary handler. */
  readonly crashes: number
  /** Whether this failure counts towards `maxCallCrashes`, at which a host dead-letters the call. */
  readonly isCountedCrash: boolean
  /** Set if the fault is a condition that blocks the message. */
  readonly blockage: Blockage | undefined
}

export const judgeFailure = (thresholds: Thresholds, message: FailedMessage, failure: Failure): Verdict => {
  const blockage = failure._tag === "Crash" ? findBlockage(failure.cause) : undefined
  const fault = blockage === undefined ? findFault(message, failure) : "outside"
  const attempts = fault === "outside" ? message.attempts : message.attempts + 1
  const isCallCrash = fault === "handler" && message.isInCallHandler === true && !isNondeterministic(failure)
  const crashes = (message.crashes ?? 0) + (isCallCrash ? 1 : 0)
  // A call has a caller to tell. A cast has none, and the casts behind it may depend on it, so it keeps its place.
  const isCountedCrash = isCallCrash && thresholds.maxCallCrashes < Infinity
  const fate = isCountedCrash && crashes >= thresholds.maxCallCrashes
    ? "deadLetter"
    : chooseFate(thresholds, { ...message, attempts }, failure, fault)
  return { fault, fate, attempts, crashes, isCountedCrash, blockage }
}

/** Strict mode has found that the handler is not pure, although it has tried no side effect. */
const isNondeterministic = (failure: Failure): boolean =>
  failure._tag === "Crash" && isInstanceOf(Cause.squash(failure.cause), ImpureTransaction)

const findFault = (message: FailedMessage, failure: Failure): Verdict["fault"] => {
  switch (failure._tag) {
    case "Crash":
      if (failure.hasStoreFailed === true && isStoreFailure(Cause.squash(failure.cause))) return "outside"
      if (isImpure(failure.cause)) return "impurity"
      return hasRejectedData(failure.cause) ? "data" : "handler"
    case "Transaction":
      if (!isCausedByMessage(message, failure.error, failure.progress)) return "outside"
      return hasRejectedData(Cause.die(failure.error)) ? "data" : "handler"
    case "LockLost":
      return failure.hasStoreFailed === true ? "outside" : "handler"
  }
}

/**
 * A transaction also takes too long if the store is slow or the state is large, so that counts only if the handler itself
 * was slow, and only against a stored message. An inline call is judged again in the queue.
 */
const isCausedByMessage = ({ place }: FailedMessage, error: BackendError, progress: Progress): boolean =>
  error.reason._tag === "TransactionTooOld"
    ? progress.isHandlerSlow && (place === "queue" || place === "lock")
    : isCausedByTransaction(error) && !progress.isInStateTransfer

/** `message` includes this failure in its `attempts`. */
const chooseFate = (
  { deadLetterThreshold }: Thresholds,
  message: FailedMessage,
  failure: Failure,
  fault: Verdict["fault"]
): Verdict["fate"] => {
  if (message.place === "outOfBand") return "drop"
  if (fault === "outside") return "retry"
  // The same data would be rejected again.
  if (fault === "data") return "deadLetter"
  const hasThreshold = deadLetterThreshold < Infinity
  // A retry would repeat the side effect.
  if (fault === "impurity") return hasThreshold ? "deadLetter" : "awaitFix"
  if (hasThreshold) return message.attempts < deadLetterThreshold ? "retry" : "deadLetter"
  // Endless retries would repeat the side effects of a locked handler that crashes.
  if (message.place === "lock") return failure._tag === "LockLost" ? "retry" : "deadLetter"
  return "retry"
}
