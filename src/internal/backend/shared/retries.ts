/**
 * How long and how often the library retries after an error of the store. Transactions follow these rules
 * (`store/transaction/retries/retryPolicy.ts`), and so does `retryIdempotent`, for the requests outside a transaction.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Random from "effect/Random"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { applyJitter } from "../../base/background/backgroundLoop.ts"
import { sleepAfterContention } from "../../base/time/clock.ts"

/** Total time for retries. It is longer than any store's own timeout, but short enough for an interactive caller. */
export const RETRY_BUDGET_MILLIS = 30_000

/**
 * Maximum amount of `RETRY_BUDGET_MILLIS` that one attempt can spend. A longer attempt means that the process was
 * frozen.
 */
export const MAX_ATTEMPT_MILLIS = 2 * TRANSACTION_LIMIT_MILLIS

/**
 * Number of conflicts that are retried after a yield, without backoff. A conflict means that another transaction made
 * progress.
 */
const IMMEDIATE_RETRIES = 16

const BASE_BACKOFF_MILLIS = 1
const MAX_BACKOFF_MILLIS = 200

/** Returns the delay after a number of failed attempts, the last with `error`. `random` is between 0 and 1. */
export const backoffMillis = ({ reason }: BackendError, attempts: number, random: number): number => {
  const exponent = attempts - (reason._tag === "Unavailable" ? 0 : IMMEDIATE_RETRIES)
  if (exponent <= 0) return 0
  const millis = Math.min(MAX_BACKOFF_MILLIS, BASE_BACKOFF_MILLIS * 2 ** exponent)
  // The losers of a conflict need a wide spread. If they retried together, only one would commit per delay.
  return reason._tag === "Conflict" ? Math.ceil(millis * (0.5 + random)) : applyJitter(millis, random)
}

export const sleepBeforeRetry = ({ reason }: BackendError, millis: number): Effect.Effect<void> => {
  if (millis === 0) return Effect.yieldNow
  // Another process's range clear can make a snapshot too old.
  const isContention = reason._tag === "Conflict" || reason._tag === "TransactionTooOld"
  return isContention ? sleepAfterContention(millis) : Effect.sleep(millis)
}

/** Retries an attempt that is safe to repeat, also after an unknown result and after the errors that `isAlsoRetried` accepts. */
export const retryIdempotent = Effect.fnUntraced(function*<A>(
  attempt: Effect.Effect<A, BackendError>,
  isAlsoRetried?: (error: BackendError) => boolean
): Effect.fn.Return<A, BackendError> {
  const clock = yield* Clock.Clock
  let spentMillis = 0
  for (let attempts = 1;; attempts++) {
    const startedMillis = clock.currentTimeMillisUnsafe()
    const result = yield* Effect.result(attempt)
    if (result._tag === "Success") return result.success
    const error = result.failure
    spentMillis += Math.min(MAX_ATTEMPT_MILLIS, clock.currentTimeMillisUnsafe() - startedMillis)
    const isRetryable = error.isRetryable || error.isMaybeCommitted || isAlsoRetried?.(error) === true
    if (!isRetryable || spentMillis > RETRY_BUDGET_MILLIS) return yield* error
    const millis = backoffMillis(error, attempts, yield* Random.next)
    spentMillis += millis
    yield* sleepBeforeRetry(error, millis)
  }
})
