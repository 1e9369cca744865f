/**
 * Keeps a subscription from missing a revocation of access that happens while it opens. A stream ends with the server's
 * _access period_, which lasts until the server ends its subscriptions or is deleted.
 *
 * With one authorization, a user could be authorized, then be removed, which ends the period, and then subscribe in the
 * new period and keep receiving data. The request is therefore handled in two passes:
 *
 * 1. The first pass authorizes it and reads the period, so a request that is refused reads nothing. It sends nothing.
 * 2. The second pass authorizes it again and sends the stream. A revocation before the read is seen by this authorization,
 *    and a later one ends the period.
 */
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import { type Exposure, OriginGuard } from "../definition/options.ts"
import { type Admission, CurrentAdmission } from "./subscriptions.ts"

/** Runs a handler with its authorization. `middlewares` are those of the request, which include the library's guards. */
export const admit = <A, E, R>(
  { kind }: Exposure,
  middlewares: ReadonlySet<unknown>,
  handler: Effect.Effect<A, E, R>
): Effect.Effect<A, E, R | Scope.Scope> => {
  // A public group has no authorization to repeat. The library adds two guards to an endpoint, and one to a procedure.
  const hasOnlyGuards = middlewares.size === (middlewares.has(OriginGuard) ? 2 : 1)
  if (kind !== "subscription" || hasOnlyGuards) return handler
  return Effect.flatMap(Effect.scope, (scope) => {
    const admission: Admission = { scope, results: new Map() }
    const pass = Effect.provideService(handler, CurrentAdmission, admission)
    // Without `read`, the middleware has answered the request itself.
    return Effect.filterOrElse(Effect.scoped(pass), () => admission.read === undefined, () => pass)
  })
}
