/**
 * The outermost middleware of proxy procedures. If another middleware dies, `effect/rpc` would send its defect to the
 * client. This middleware logs such a defect and replaces it with an `InternalError` that has the error id. It also
 * checks the origin of each request, because the application, and not the library, accepts a WebSocket.
 */
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Headers from "effect/http/Headers"
import * as Predicate from "effect/Predicate"
import type * as Scope from "effect/Scope"
import { hideQuotedSecrets } from "../../../base/redaction/quotedSecrets.ts"
import { Exposed } from "../definition/options.ts"
import { admit } from "./admission.ts"
import { requireAllowedOrigin } from "./origins.ts"
import { sanitizeCause } from "./sanitizeErrors.ts"

/** The request information that `effect/rpc` passes to a middleware. */
interface RpcRequestInfo {
  readonly rpc: { readonly annotations: Context.Context<never>; readonly middlewares: ReadonlySet<unknown> }
  readonly payload: unknown
  readonly headers: Headers.Headers
}

/** The implementation of `DgenProxy.RpcGuard`. Typed failures and interruptions pass through unchanged. */
export const rpcMiddleware = <A, E, R>(
  handler: Effect.Effect<A, E, R>,
  request: RpcRequestInfo
): Effect.Effect<A, any, R | Scope.Scope> => {
  const exposure = Context.getUnsafe(request.rpc.annotations as Context.Context<Exposed>, Exposed)
  const guarded = Effect.andThen(requireAllowedOrigin(exposure), admit(exposure, request.rpc.middlewares, handler))
  return Effect.catchCause(guarded, (cause) => {
    if (!Cause.hasDies(cause)) return Effect.failCause(cause)
    const { server, tag } = exposure
    const address = Predicate.hasProperty(request.payload, "tuid") ? request.payload.tuid : undefined
    const shown = hideQuotedSecrets(cause, request.payload, "defects")
    return Effect.flatMap(sanitizeCause({ server, tag, address, key: undefined }, shown), Effect.fail)
  })
}
