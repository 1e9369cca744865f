/**
 * Serves subscriptions, as server-sent events and as streaming procedures.
 *
 * Owner: the request's scope, which closes when the stream ends or the client disconnects.
 *
 * 1. A handler layer has at most `maxSubscriptions` open subscriptions per group.
 * 2. A stream ends normally after `subscriptionLifetime`, so that a client is authorized again when it reconnects. If
 *    the client has stopped reading, the end cannot be sent, and the request is interrupted a little later.
 * 3. The stream is pulled only as fast as the transport accepts its elements. Nothing here buffers them.
 * 4. A client receives only sanitized errors, before and after the stream has begun.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as HttpEffect from "effect/http/HttpEffect"
import type { HttpServerRequest } from "effect/http/HttpServerRequest"
import * as HttpServerResponse from "effect/http/HttpServerResponse"
import * as Rpc from "effect/rpc/Rpc"
import type * as Scope from "effect/Scope"
import * as Stream from "effect/Stream"
import { EXACT_RESOLUTION, setSharedTimeout } from "../../runtime/sharedTimers.ts"
import { TooManySubscriptions } from "../definition/errors.ts"
import type { Exposure } from "../definition/options.ts"
import { type IncomingRequest, openClient, type ProxiedClient, sanitizeFailure, type Serving } from "./forward.ts"

/** Time after the end of its lifetime at which a subscription's request is interrupted (invariant 2). */
const END_GRACE_MILLIS = 5_000

/** An accepted subscription. */
type Subscription = Effect.Effect<Stream.Stream<unknown, unknown>, unknown, Scope.Scope>

/**
 * Opens the stream that `select` creates from the addressed server's client. Its typed errors reach the client, except
 * for those that `sanitizeErrors.ts` hides. A failure of `select` itself rejects the request.
 */
export const subscribe = (
  serving: Serving,
  exposure: Exposure,
  incoming: IncomingRequest,
  select: (client: ProxiedClient) => Effect.Effect<Stream.Stream<unknown, unknown>, unknown>
): Subscription => {
  const sanitize = sanitizeFailure(exposure, incoming)
  return acquireSlot(serving, exposure).pipe(
    Effect.andThen(openClient(serving, exposure, incoming)),
    Effect.flatMap(select),
    Effect.catchCause(sanitize),
    Effect.map((stream) =>
      stream.pipe(
        Stream.catchCause((cause) => Stream.fromEffect(sanitize(cause))),
        Stream.interruptWhen(Effect.sleep(exposure.subscriptions.lifetimeMillis))
      )
    )
  )
}

/** Invariant 1. */
const acquireSlot = ({ openSubscriptions }: Serving, { server, subscriptions, tag }: Exposure) => {
  const count = () => openSubscriptions.get(subscriptions) ?? 0
  return Effect.acquireRelease(
    Effect.suspend(() =>
      count() >= subscriptions.max
        ? Effect.fail(new TooManySubscriptions({ server, tag, limit: subscriptions.max }))
        : Effect.succeed(openSubscriptions.set(subscriptions, count() + 1))
    ),
    () => Effect.sync(() => openSubscriptions.set(subscriptions, count() - 1))
  )
}

/** Interrupts the fiber that writes a subscription to its transport, unless the scope closes in time (invariant 2). */
const interruptWhenOverdue = ({ subscriptions }: Exposure): Effect.Effect<unknown, never, Scope.Scope> =>
  Effect.acquireRelease(
    Effect.withFiber((fiber) =>
      Effect.succeed(setSharedTimeout(
        fiber.getRef(Clock.Clock),
        fiber.context,
        subscriptions.lifetimeMillis + END_GRACE_MILLIS,
        EXACT_RESOLUTION,
        () => fiber.interruptUnsafe()
      ))
    ),
    Effect.sync
  )

/** Returns the result of an RPC handler. It does not hold one of the RPC server's `concurrency` permits. */
export const toRpcStream = (exposure: Exposure, subscription: Subscription) =>
  Rpc.fork(Stream.unwrap(Effect.andThen(interruptWhenOverdue(exposure), subscription)))

/** Node.js sends the headers with the first bytes of the body, and the first element may be far off. */
const OPENING_COMMENT = Stream.make(new TextEncoder().encode(": open\n\n"))

/** Keeps reverse proxies from holding events back. */
const SSE_HEADERS = { "x-accel-buffering": "no" }

/** Returns the result of an HTTP handler whose success schema is `serverSentEvents`. */
export const toServerSentEvents = (
  exposure: Exposure,
  subscription: Subscription
): Effect.Effect<Stream.Stream<unknown, unknown>, unknown, Scope.Scope | HttpServerRequest> =>
  Effect.tap(subscription, () =>
    HttpEffect.appendPreResponseHandler((_, response) => {
      const { body, cookies, headers, status } = response
      if (body._tag !== "Stream") return Effect.succeed(response)
      const events = Stream.unwrap(
        Effect.as(interruptWhenOverdue(exposure), Stream.concat(OPENING_COMMENT, body.stream))
      )
      const options = { status, cookies, contentType: body.contentType, headers: { ...headers, ...SSE_HEADERS } }
      return Effect.succeed(HttpServerResponse.stream(events, options))
    }))
