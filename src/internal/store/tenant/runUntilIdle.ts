/**
 * Implements `Tenant.runUntilIdle`, with which a short-lived process does what is due and then exits. It waits until
 * the layer's components, such as hosts and workers, have no due work (`docs/decisions/0037-loops-and-runtime.md`).
 * Their own loops do the work. This module only asks them, in rounds, when they next have some.
 *
 * Owner: the calling fiber. The end of the call closes the scope that the checks receive.
 *
 * 1. One round without due work proves nothing, because a write can give work to a component that was just asked. The
 *    layer is idle after `IDLE_ROUNDS` such rounds in a row in which its backend has written nothing. Unrelated
 *    transactions can write all the time, so `IDLE_ROUNDS_DESPITE_WRITES` rounds suffice whatever was written.
 * 2. A failed round is repeated. At the timeout, the call fails if the last round has failed.
 * 3. No component is asked until the layer (`tenant.gate`) agrees with the store on whether the tenant is paused. A
 *    process that was frozen during `tenants resume` would otherwise report that nothing is due.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../BackendError.ts"
import { transact } from "../transaction/retries/retryLoop.ts"
import { observeWrites } from "../transaction/time/storeWaits.ts"
import { getIdleChecks, IDLE_ROUNDS, NOW, sleepLive } from "./idleChecks.ts"
import type { TenantRuntime } from "./service.ts"

const IDLE_ROUNDS_DESPITE_WRITES = 10

/** The delay between two rounds doubles up to this time while work is due, so that the checks do not slow that work. */
const MAX_DELAY_MILLIS = 128

/** Returns the time of the next due work, or `Infinity`. At the timeout, that is the current time. */
export const runUntilIdle = Effect.fnUntraced(function*(tenant: TenantRuntime, timeoutMillis: number) {
  const clock = yield* Clock.Clock
  let lastRound: Result.Result<ReadonlyArray<number>, BackendError> = Result.succeed([])
  let isGateCurrent = false
  const askComponents = Effect.fnUntraced(function*(callScope: Scope.Scope) {
    isGateCurrent ||= yield* transact(tenant, tenant.gate.confirm)
    if (!isGateCurrent) return [NOW]
    const checks = getIdleChecks(tenant).filter((entry) => entry.tenant.instance === tenant.instance)
    return yield* Effect.forEach(checks, ({ due }) => due(callScope), { concurrency: 16 })
  })
  const awaitIdle = Effect.fnUntraced(function*(callScope: Scope.Scope) {
    let delayMillis = 1
    let idleRounds = 0
    let idleRoundsWithoutWrite = 0
    while (true) {
      const hasWritten = observeWrites(tenant.backend)
      yield* sleepLive(clock, delayMillis)
      // A layer that has stopped has no checks, and this transaction then fails with the reason.
      if (tenant.recovery.isStopped) yield* transact(tenant, Effect.void)
      yield* tenant.gate.requireClock
      lastRound = yield* Effect.result(askComponents(callScope))
      const dueMillis = Result.isSuccess(lastRound) ? Math.min(...lastRound.success) : NOW
      const isIdle = dueMillis > clock.currentTimeMillisUnsafe()
      idleRounds = isIdle ? idleRounds + 1 : 0
      idleRoundsWithoutWrite = isIdle && !hasWritten() ? idleRoundsWithoutWrite + 1 : 0
      if (idleRoundsWithoutWrite >= IDLE_ROUNDS || idleRounds >= IDLE_ROUNDS_DESPITE_WRITES) return dueMillis
      delayMillis = isIdle ? idleRounds : Math.min(MAX_DELAY_MILLIS, 2 * delayMillis)
    }
  })
  const timeout = Effect.flatMap(
    sleepLive(clock, timeoutMillis),
    () => Effect.andThen(Effect.fromResult(lastRound), clock.currentTimeMillis)
  )
  return yield* Effect.raceFirst(Effect.scopedWith(awaitIdle), timeout)
})
