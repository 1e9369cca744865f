/**
 * The HTTP middleware of proxy endpoints. It first reads the whole request body, with size and time limits, and it
 * converts schema failures to typed errors.
 *
 * 1. The body is read here and cached for later readers. `bodyTimeout` therefore covers only this read, and not the
 *    wait for the server's reply.
 * 2. Any downstream failure that is not an error of the endpoint is a defect. The client receives only its error id.
 * 3. No cache may store the response to a `GET`, not even an error. It depends on the user and on `Last-Event-ID`.
 * 4. For a subscription, the handler includes the authorization, which runs twice (`admission.ts`).
 */
import * as ByteSize from "effect/ByteSize"
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import type * as HttpApiEndpoint from "effect/http-api/HttpApiEndpoint"
import { HttpApiSchemaError } from "effect/http-api/HttpApiError"
import * as HttpEffect from "effect/http/HttpEffect"
import { MaxBodySize } from "effect/http/HttpIncomingMessage"
import * as HttpRouter from "effect/http/HttpRouter"
import { HttpServerRequest } from "effect/http/HttpServerRequest"
import * as HttpServerResponse from "effect/http/HttpServerResponse"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { describeRejection, schemaErrorToProblem } from "../../../base/encoding/codec.ts"
import { hasSecret } from "../../../base/redaction/deriveMask.ts"
import * as Errors from "../../../server/definition/errors/errors.ts"
import { isRetryable } from "../../../server/definition/errors/retryable.ts"
import { BodyTimeout } from "../definition/errors.ts"
import { Exposed, type Exposure } from "../definition/options.ts"
import { admit } from "./admission.ts"
import { requireAllowedOrigin } from "./origins.ts"
import { sanitizeCause } from "./sanitizeErrors.ts"
import { authorizeBothSpellings } from "./spelling.ts"

/** `Retry-After` in seconds. A full queue or an unavailable store usually recovers within this time. */
const RETRY_AFTER_SECONDS = 1

const retryAfter = (error: unknown): number | undefined => {
  // After a timeout, the client has already waited.
  if (isInstanceOf(error, Errors.CallTimeout) || isInstanceOf(error, BodyTimeout)) return undefined
  return isRetryable(error) ? RETRY_AFTER_SECONDS : undefined
}

/**
 * Reads the whole request body. Interrupting the read would destroy the socket, and the client would
 * never receive the timeout error. The read therefore runs in a separate fiber, which lives until the request's scope
 * closes.
 */
const readBody = Effect.fnUntraced(function*(exposure: Exposure, tuid: string) {
  const { limits, server, tag } = exposure
  const { text } = yield* HttpServerRequest
  const processLimit = yield* MaxBodySize
  const maxBodyBytes = Math.min(limits.maxBodyBytes, processLimit === undefined ? Infinity : Number(processLimit))
  const problem = "the request body could not be read completely"
  yield* text.pipe(
    Effect.provideService(MaxBodySize, ByteSize.bytes(maxBodyBytes)),
    Effect.mapError((error) =>
      error.reason._tag === "RequestParseError" && error.reason.reason === "BodyTooLarge"
        ? new Errors.PayloadTooLarge({ server, tuid, tag, limitBytes: maxBodyBytes })
        : new Errors.InvalidPayload({ server, tuid, tag, field: "", problem })
    ),
    Effect.forkScoped({ startImmediately: true }),
    Effect.flatMap(Fiber.join),
    Effect.timeoutOrElse({
      duration: limits.bodyTimeoutMillis,
      orElse: () => Effect.fail(new BodyTimeout({ server, tag, timeoutMillis: limits.bodyTimeoutMillis }))
    })
  )
})

/**
 * Converts a schema failure in the request to an error of the endpoint. Returns `undefined` if the failure is in the
 * response.
 */
const fromSchemaError = ({ payload, server, tag }: Exposure, tuid: string, error: HttpApiSchemaError): unknown => {
  const { field, problem } = schemaErrorToProblem(error.cause)
  switch (error.kind) {
    case "Params":
      return new Errors.InvalidTuid({ server, problem })
    case "Headers":
    case "Query":
      return new Errors.InvalidOption({ server, option: field, problem })
    case "Payload":
      return new Errors.InvalidPayload({ server, tuid, tag, ...describeRejection(payload!, null, error.cause) })
    default:
      return undefined
  }
}

/** The address as it appears in the request path. */
const currentAddress = Effect.map(HttpRouter.RouteContext, ({ params }) => sanitizeText(params["tuid"] ?? ""))

/** Adds what must precede the handler of an endpoint. */
const guard = <A, E, R>(
  handler: Effect.Effect<A, E, R>,
  endpoint: HttpApiEndpoint.Top,
  exposure: Exposure,
  address: string
) => {
  if (endpoint.method === "GET") return Effect.andThen(forbidCaching, admit(exposure, endpoint.middlewares, handler))
  const hasBody = endpoint.payload.size > 0
  return hasBody ? Effect.andThen(readBody(exposure, address), handler) : handler
}

/** The implementation of `DgenProxy.HttpGuard`. */
export const httpMiddleware = <A, E, R>(
  handler: Effect.Effect<A, E, R>,
  { endpoint }: { readonly endpoint: HttpApiEndpoint.Top }
): Effect.Effect<A, any, R | HttpServerRequest | HttpRouter.RouteContext> => {
  const exposure = Context.getUnsafe(endpoint.annotations as Context.Context<Exposed>, Exposed)
  return Effect.flatMap(currentAddress, (address) => {
    const guarded = guard(handler, endpoint, exposure, address)
    return Effect.catchCause(
      guarded,
      (cause) => Effect.flatMap(Effect.tap(toResponseError(exposure, address, cause), setRetryAfter), Effect.fail)
    ) as Effect.Effect<A, any, R | HttpServerRequest>
  })
}

/** The implementation of `OriginGuard`, whose handler includes the authorization of every endpoint. */
export const originMiddleware = <A, E, R>(
  handler: Effect.Effect<A, E, R>,
  { endpoint }: { readonly endpoint: HttpApiEndpoint.Top }
) => {
  const exposure = Context.getUnsafe(endpoint.annotations as Context.Context<Exposed>, Exposed)
  return requireAllowedOrigin(exposure).pipe(
    Effect.tapError(() => forbidCaching),
    Effect.andThen(authorizeBothSpellings(exposure, handler))
  )
}

/** A response depends on the user, so no cache may store it. A stream has set the header itself. */
const forbidCaching = HttpEffect.appendPreResponseHandler((_, response) =>
  Effect.succeed(
    HttpServerResponse.setHeader(response, "cache-control", response.headers["cache-control"] ?? "no-store")
  )
)

/** Sets the `Retry-After` header if the error is retryable. */
const setRetryAfter = (error: unknown) => {
  const seconds = retryAfter(error)
  if (seconds === undefined) return Effect.void
  return HttpEffect.appendPreResponseHandler((_, response) =>
    Effect.succeed(HttpServerResponse.setHeader(response, "retry-after", String(seconds)))
  )
}

const HIDDEN_DEFECT = "a schema threw an exception: details are hidden because the payload has redacted fields"

/** Returns the error that the client receives for a failure. */
const toResponseError = (exposure: Exposure, address: string, cause: Cause.Cause<unknown>): Effect.Effect<unknown> => {
  const request = { server: exposure.server, tag: exposure.tag, address, key: undefined }
  const failure = cause.reasons.find((reason) => reason._tag === "Fail")
  // The handler of a message sanitizes its own defects, so this one comes from a schema.
  const mayQuoteSecret = Cause.hasDies(cause) && exposure.payload !== undefined && hasSecret(exposure.payload)
  if (failure === undefined) return sanitizeCause(request, mayQuoteSecret ? Cause.die(HIDDEN_DEFECT) : cause)
  if (!HttpApiSchemaError.is(failure.error)) return Effect.succeed(failure.error)
  const error = fromSchemaError(exposure, address, failure.error)
  return error === undefined ? sanitizeCause(request, Cause.die(failure.error.cause)) : Effect.succeed(error)
}
