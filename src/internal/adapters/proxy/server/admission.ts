/**
 * Keeps a user who loses access while a subscription opens from receiving data. A server revokes access by ending its
 * subscriptions, which starts a new _access period_, and each stream ends with the period that it has first read.
 *
 * One authorization is not enough: a user could be authorized, then be removed, and only then read the period. That
 * stream would belong to the new period, and go on. The request, with its middleware, therefore runs twice. The two
 * passes share an `Admission`, from which the handler (`subscriptions.ts`) learns which pass it is in:
 *
 * 1. The first pass authorizes it and reads the period, so a request that is refused reads nothing. It sends nothing.
 * 2. The second pass authorizes it again and sends the stream. A revocation before the read is seen by this authorization,
 *    and a later one ends the period.
 */
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import { type Exposure, OriginGuard } from "../definition/options.ts"
import { runAndRepeat } from "./repetition.ts"
import { type Admission, CurrentAdmission } from "./subscriptions.ts"

/** Runs `handler`, which includes the request's authorization: twice for a subscription, and otherwise once. */
export const admit = <A, E, R>(
  { kind }: Exposure,
  middlewares: ReadonlySet<unknown>,
  handler: Effect.Effect<A, E, R>
): Effect.Effect<A, E, R | Scope.Scope> => {
  // Without a middleware of the application, there is no authorization to repeat. The library itself adds two
  // middlewares to an HTTP endpoint, one of which is `OriginGuard`, and one to an RPC procedure.
  const isPublic = middlewares.size === (middlewares.has(OriginGuard) ? 2 : 1)
  if (kind !== "subscription" || isPublic) return handler
  return Effect.flatMap(Effect.scope, (scope) => {
    const admission: Admission = { scope }
    const pass = Effect.provideService(handler, CurrentAdmission, admission)
    // The first pass sets `read` if it reaches the handler. Otherwise a middleware has answered the request itself.
    return runAndRepeat(Effect.scoped(pass), () => admission.read && pass)
  })
}
