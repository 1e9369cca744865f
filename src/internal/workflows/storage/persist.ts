/**
 * Retries the engine's transactions while the store fails, because Effect's workflow API has no error for that. Unlike
 * background work (`base/background/backgroundLoop.ts`), they must end at a permanent failure and at an error of their body.
 */
import * as Effect from "effect/Effect"
import { type BackendError, isBackendError } from "../../../BackendError.ts"
import { jitteredMillis } from "../../base/background/backgroundLoop.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import type { Transaction } from "../../store/transaction/attempt/service.ts"
import {
  isCausedByTransaction,
  isPermanentFailure,
  isTooManyRequests
} from "../../store/transaction/failures/failures.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import type { TransactionOptions } from "../../store/transaction/retries/transactionState.ts"
import { type Address, formatAddress } from "./layout.ts"

/** Returns the delay before the retry that follows `failures` earlier retries, in milliseconds. */
export const backoffMillis = (failures: number): Effect.Effect<number> =>
  jitteredMillis(Math.min(1_000, 100 * 2 ** failures))

/**
 * Runs a transaction until the store accepts it. The body must be idempotent, because an attempt with an
 * unknown result is repeated. The body's own errors must not be of type `BackendError`. A run passes `abandon`, so that a
 * permanent failure does not become its result.
 */
export const persist = <A, E = never>(
  tenant: TenantRuntime,
  address: Address,
  body: (tx: Attempt) => Effect.Effect<A, E, Transaction>,
  abandon?: Effect.Effect<never>,
  { isRequest = false, runsUserCode = false }: Pick<TransactionOptions<A>, "isRequest" | "runsUserCode"> = {}
): Effect.Effect<A, E> => {
  const retry = (error: BackendError, failures: number): Effect.Effect<A, E> => {
    const isPermanent = isPermanentFailure(error) || isTooManyRequests(error) || tenant.recovery.isStopped
    if (isCausedByTransaction(error) || (isPermanent && abandon === undefined)) return Effect.die(error)
    const text = isPermanent ? "the run is abandoned" : "a transaction failed and will be retried"
    return Effect.andThen(
      logWarning(`${formatAddress(address)}: ${text}`, error),
      isPermanent
        ? abandon!
        : Effect.flatMap(backoffMillis(failures), (millis) => Effect.delay(attempt(failures + 1), millis))
    )
  }
  const attempt = (failures: number): Effect.Effect<A, E> =>
    Effect.catch(
      runTransaction(tenant, body, { runsUserCode, isRequest: isRequest && failures === 0 }),
      (error) => isBackendError(error) ? retry(error, failures) : Effect.fail(error as E)
    )
  return attempt(0)
}
