/** Tells the errors of passing conditions from those that a repeated request would get again. */
import * as Predicate from "effect/Predicate"
import { isBackendError, type Reason } from "../../../../BackendError.ts"
import { StateError } from "../../../../StateCodec.ts"
import { isInstanceOf, tryOr } from "../../../base/diagnostics/safeInspection.ts"
import * as Errors from "./errors.ts"
import { UndecodableEvent } from "./eventErrors.ts"
import { IndexNotReady } from "./indexErrors.ts"
import { MessageExpired } from "./messageErrors.ts"

const PASSING_ERRORS = [
  Errors.CallTimeout,
  Errors.Overloaded,
  Errors.QueueFull,
  Errors.Locked,
  Errors.LockFenced,
  Errors.ServerStopped,
  MessageExpired,
  IndexNotReady
]

/** The classes of these errors belong to the proxy, which this layer cannot import. */
const PASSING_PROXY_ERRORS: ReadonlySet<unknown> = new Set([
  "effect-dgen/DgenProxy/StoreUnavailable",
  "effect-dgen/DgenProxy/BodyTimeout",
  "effect-dgen/DgenProxy/TooManySubscriptions"
])

/** The error of the promise client, which this layer cannot import either. */
const INTERRUPTED = "effect-dgen/promise/Interrupted"

/** A store is read-only during a failover, and a full disk can be freed while the application runs. */
const PASSING_REASONS: ReadonlySet<Reason["_tag"]> = new Set([
  "Conflict",
  "TransactionTooOld",
  "CommitUnknown",
  "Unavailable",
  "TooManyRequests",
  "ReadOnly",
  "DiskFull"
])

/** The reasons with which Effect's HTTP and RPC clients report a connection that has failed. */
const LOST_CONNECTION = /^(?:TransportError|Socket(?:Open|Read|Write|Close)Error)$/

/** Judges the failure of a proxy's client. If it has a response, that comes from a gateway, such as a load balancer. */
const isPassingTransportError = ({ reason }: any): boolean => {
  const status: number | undefined = (reason.response ?? reason.cause?.response)?.status
  if (status === undefined) return LOST_CONNECTION.test(reason._tag === "HttpError" ? reason.kind : reason._tag)
  return status === 408 || status === 429 || status > 500
}

/**
 * Returns whether a passing condition has failed a request, so that it is worth sending again. The request may have
 * taken effect, so send it **with the same idempotency key**, and after a delay. It is `true` for:
 *
 * - load: `CallTimeout`, `Overloaded`, `QueueFull` and `MessageExpired`
 * - locks and restarts: `Locked`, `LockFenced` and `ServerStopped`. A started server that has stopped needs a new handle.
 * - a rolling deploy: `IndexNotReady`, and a state or an event with the reason `NewerVersion`
 * - a `BackendError` of a store that is busy, unreachable, paused, read-only or full. That includes `CommitUnknown`,
 *   unlike the error's own `isRetryable`, which is about transactions without a key.
 * - a proxy's `StoreUnavailable`, `BodyTimeout` and `TooManySubscriptions`
 * - an HTTP or RPC client's lost connection, and an HTTP client's response with the status 408, 429 or above 500
 * - a promise client's `Interrupted` with `disposed`, which needs a new runtime
 *
 * It is `false` for anything else, such as your own errors, invalid input, crashes, dead letters, and killed or removed
 * work. A proxy answers with 408, 429, 503 or 504 for exactly those errors of the library for which it is `true`.
 *
 * **Example** (Retrying only what can pass)
 *
 * ```ts import.meta.vitest
 * import { Effect, Schedule } from "effect"
 * import { DgenServer } from "effect-dgen"
 *
 * const withRetries = <A, E>(callWithKey: Effect.Effect<A, E>) =>
 *   Effect.retry(callWithKey, { while: DgenServer.isRetryable, schedule: Schedule.exponential("1 second"), times: 3 })
 *
 * const server = { server: "Cart", tuid: "[7]" }
 * DgenServer.isRetryable(new DgenServer.QueueFull({ ...server, length: 10, limit: 10 })) // => true
 * DgenServer.isRetryable(new DgenServer.ServerKilled(server)) // => false
 * ```
 *
 * @since 0.1.0
 * @category errors
 */
export const isRetryable = (error: unknown): boolean =>
  tryOr(() => {
    if (isBackendError(error)) return PASSING_REASONS.has(error.reason._tag)
    if (isInstanceOf(error, StateError) || isInstanceOf(error, UndecodableEvent)) return error.reason === "NewerVersion"
    if (PASSING_ERRORS.some((type) => isInstanceOf<unknown>(error, type))) return true
    if (Predicate.isTagged(error, "HttpClientError") || Predicate.isTagged(error, "RpcClientError")) {
      return isPassingTransportError(error)
    }
    const { constructor, disposed } = error as { constructor?: { identifier?: unknown }; disposed?: boolean }
    return constructor?.identifier === INTERRUPTED
      ? disposed === true
      : PASSING_PROXY_ERRORS.has(constructor?.identifier)
  }, false)
