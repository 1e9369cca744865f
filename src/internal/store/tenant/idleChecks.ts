/**
 * A test or a short-lived process must know when the background work is done, or it would end too early. So hosts,
 * workers and other components register two checks here. `DgenTest.awaitIdle` uses the `IdleCheck`, which says what is
 * unfinished. `Tenant.runUntilIdle` uses the `DueCheck`, which says when there is work next. Checks run only while one
 * of those waits, so they may read the store.
 *
 * Owner: a check belongs to the scope of its component. All layers of one tenant on one store in this process share
 * their checks.
 */
import type * as Clock from "effect/Clock"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import type { TestClock } from "effect/testing/TestClock"
import type { Notifier } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { equalsBytes } from "../../../Tuple.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import { addScoped } from "../../base/runtime/addScoped.ts"
import type { TenantRuntime } from "./service.ts"

/**
 * Returns one line for each piece of work that is due and unfinished, such as `Cart ["ada"]: 2 messages are queued`. Work
 * that is due later does not count.
 */
export type IdleCheck = Effect.Effect<ReadonlyArray<string>, BackendError>

/**
 * Returns the time at which a component next has work: a past time while it has some, and `Infinity` if it has none. It
 * can also do maintenance, such as rescuing jobs, because the process may end before a background loop would do that.
 */
export type DueCheck = (runUntilIdleScope: Scope.Scope) => Effect.Effect<number, BackendError>

/** The due time of work that is in progress. */
export const NOW = -Infinity

/**
 * `runUntilIdle` waits for a retry that is due within this time. The next process could not continue those retries: it
 * would begin again with the shortest delay, and with the full batch that has failed.
 */
export const MAX_AWAITED_RETRY_MILLIS = 1_000

/** The due check of a component that has nothing to do until `dueMillis`, unless its idle check finds work. */
export const dueUnlessBusy = (check: IdleCheck, dueMillis: () => number): DueCheck => () =>
  Effect.map(check, (lines) => lines.length > 0 ? NOW : dueMillis())

interface Registration {
  readonly tenant: TenantRuntime
  readonly check: IdleCheck
  readonly due: DueCheck
}

const registrationsOf = memoizeAcrossCopies("idleChecks", (_store: Notifier) => new Set<Registration>())

/** Registers a component until the scope closes. */
export const addIdleCheck = (
  tenant: TenantRuntime,
  check: IdleCheck,
  due = dueUnlessBusy(check, () => Infinity)
): Effect.Effect<void, never, Scope.Scope> =>
  addScoped(registrationsOf(tenant.backend.notifier), { tenant, check, due })

/**
 * Returns the checks of all layers of a tenant in this process. It omits a layer that may start no work, as in a paused
 * tenant.
 */
export const getIdleChecks = ({ backend, prefix }: TenantRuntime): ReadonlyArray<Registration> =>
  [...registrationsOf(backend.notifier)].filter(({ tenant }) =>
    equalsBytes(tenant.prefix, prefix) && !tenant.recovery.isStopped && !tenant.gate.isClosed
  )

/** Work can pass from one component to another that was just checked, so one idle round proves nothing. */
export const IDLE_ROUNDS = 2

/** Sleeps in real time, also under a `TestClock`. */
export const sleepLive = (clock: Clock.Clock & Partial<TestClock>, millis: number): Effect.Effect<void> => {
  const delay = Effect.sleep(Duration.millis(millis))
  return clock.withLive?.(delay) ?? delay
}
