/**
 * Runs the dashboard's authorized requests (*plans*) against one tenant. It is the routes' only access to the store, so
 * every response passes through it. It removes the store's details from failures.
 */
import type * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as Redacted from "effect/Redacted"
import type * as Scope from "effect/Scope"
import type { Tenant } from "../../../Tenant.ts"
import { withCleanContext } from "../../base/platform/asyncContext.ts"
import { isUnreadableSecret, UNREADABLE_SECRET } from "../../base/redaction/unreadableSecret.ts"
import { logError } from "../../base/telemetry/logging.ts"
import { CurrentTenant } from "../../store/tenant/service.ts"
import { lastStoreError } from "../../store/transaction/failures/storeErrors.ts"
import { makeCursorCipher } from "./api/cursors.ts"
import { sanitizeErrors } from "./api/errors.ts"
import * as Samples from "./api/samples.ts"
import type { DashboardSource } from "./routes.ts"

export interface SourceOptions {
  /** Whether to show values that have no redaction mask. */
  readonly values: boolean
  /** The store's display name, without credentials. Empty if the application mounts the dashboard. */
  readonly store: string
  /** The secret that encrypts cursors. Default: a random one. */
  readonly cursorSecret?: Redacted.Redacted<string> | undefined
}

/** Runs an effect in the dashboard's scope. A failure that no request receives any more is logged. */
const outlastRequest = (scope: Scope.Scope) => <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.suspend(() => {
    let isAwaited = true
    const logIfUnseen = (cause: Cause.Cause<E>) =>
      isAwaited ? Effect.void : logError(
        "a change through the dashboard has not finished, and may be partly made. Run `audit list` to see which one",
        cause
      )
    return withCleanContext(Effect.forkIn(Effect.onError(effect, logIfUnseen), scope)).pipe(
      Effect.flatMap(Fiber.join),
      Effect.onInterrupt(() => Effect.sync(() => isAwaited = false))
    )
  })

/** Creates the data source for the current tenant. Its shared reads and bulk operations stop when the scope closes. */
export const make = Effect.fnUntraced(function*(
  options: SourceOptions
): Effect.fn.Return<DashboardSource, never, Tenant | Scope.Scope> {
  if (isUnreadableSecret(options.cursorSecret)) {
    return yield* Effect.die(new TypeError(`Dashboard.layer: cursorSecret: ${UNREADABLE_SECRET}`))
  }
  const tenant = yield* CurrentTenant
  const samples = yield* Samples.make
  const context = {
    samples,
    outlastRequest: outlastRequest(yield* Effect.scope),
    values: options.values,
    cursors: makeCursorCipher(options.cursorSecret && Redacted.value(options.cursorSecret))
  }
  const runInTenant: DashboardSource["runInTenant"] = (effect) =>
    sanitizeErrors(Effect.provideService(effect, CurrentTenant, tenant))
  return {
    tenant: tenant.path,
    store: options.store,
    isReadOnly: tenant.backend.inspection?.isReadOnly === true,
    lastStoreError: (waitedMillis) =>
      Clock.clockWith((clock) => Effect.succeed(lastStoreError(tenant.backend, clock, waitedMillis))),
    runInTenant,
    run: (plan) => {
      const result = runInTenant(plan.run(context))
      return plan.mutation === undefined ? result : Effect.ensuring(result, samples.invalidate)
    }
  }
})
