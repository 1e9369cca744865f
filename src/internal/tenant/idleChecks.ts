/**
 * The registry through which background components tell `DgenTest.awaitIdle` what they still have to do. Checks run only
 * while a test waits, so they may read the store.
 *
 * Owner: a check belongs to the scope of its component. All layers of one tenant on one store in this process share
 * their checks.
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type * as Scope from "effect/Scope"
import type { Notifier } from "../../Backend.ts"
import type { BackendError } from "../../BackendError.ts"
import { equalsBytes } from "../../Tuple.ts"
import type { TenantRuntime } from "./service.ts"

/**
 * Returns one line for each piece of work that is due and unfinished, such as `Cart ["ada"]: 2 messages are queued`. Work
 * that is due later does not count.
 */
export type IdleCheck = Effect.Effect<ReadonlyArray<string>, BackendError>

interface Registration {
  readonly tenant: TenantRuntime
  readonly check: IdleCheck
}

const registrationsOf = memoize((_store: Notifier) => new Set<Registration>())

/** Makes tests wait for a component, until the scope closes. */
export const addIdleCheck = (tenant: TenantRuntime, check: IdleCheck): Effect.Effect<void, never, Scope.Scope> => {
  const registrations = registrationsOf(tenant.backend.notifier)
  const registration = { tenant, check }
  return Effect.acquireRelease(
    Effect.sync(() => void registrations.add(registration)),
    () => Effect.sync(() => registrations.delete(registration))
  )
}

/** Returns the checks of all layers of a tenant in this process. */
export const getIdleChecks = ({ backend, prefix }: TenantRuntime): ReadonlyArray<Registration> =>
  [...registrationsOf(backend.notifier)].filter(({ tenant }) =>
    equalsBytes(tenant.prefix, prefix) && !tenant.recovery.isStopped
  )
