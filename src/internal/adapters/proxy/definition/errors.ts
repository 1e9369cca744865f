/**
 * The errors that a proxied request can fail with in addition to its message's declared errors, and their HTTP
 * statuses.
 *
 * The proxy exposes servers (durable actors) to remote clients over RPC and HTTP. A _call_ is a message that waits for
 * a reply, a _cast_ is one that does not, and a _view_ is a value computed from a server's state.
 */
import * as Schema from "effect/Schema"
import * as SchemaAST from "effect/SchemaAST"
import * as Errors from "../../../server/definition/errors/errors.ts"
import { CursorExpired } from "../../../server/definition/errors/eventErrors.ts"
import { UniqueViolation } from "../../../server/definition/errors/indexErrors.ts"
import { MessageExpired, MessageRemoved } from "../../../server/definition/errors/messageErrors.ts"

const requestFields = { server: Schema.String, tag: Schema.String } as const
const loggedErrorFields = { ...requestFields, id: Schema.String }

/**
 * An unexpected failure whose details are hidden from the client, such as a defect, a damaged store, or a server definition
 * that differs between processes. The process that served the request logs the cause with the same `id`. The message may or may not
 * have been processed.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export class InternalError
  extends Schema.TaggedError<InternalError>("effect-dgen/DgenProxy/InternalError")("InternalError", loggedErrorFields)
{
  override get message(): string {
    return `${this.server}: the request for "${this.tag}" failed with an internal error. Search the serving process's log for ${this.id}`
  }
}

/**
 * The store did not respond, is busy, or has data that only a newer release can read, as in a rolling deploy. The process
 * that served the request logs the cause with the same `id`.
 * The message may or may not have been processed; it is safe to retry with the same idempotency key.
 *
 * With `isPaused`, the store is healthy, but the tenant is paused. The call was not sent, and had no effect.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export class StoreUnavailable extends Schema.TaggedError<StoreUnavailable>("effect-dgen/DgenProxy/StoreUnavailable")(
  "StoreUnavailable",
  { ...loggedErrorFields, isPaused: Schema.optionalKey(Schema.Boolean) }
) {
  override get message(): string {
    if (this.isPaused === true) {
      return `${this.server}: the request for "${this.tag}" had no effect, because the tenant is paused. Retry it later`
    }
    return `${this.server}: the request for "${this.tag}" failed because the store is unavailable. ` +
      "A message may still have taken effect, so retry it only with the same idempotency key. " +
      `Search the serving process's log for ${this.id}`
  }
}

/**
 * The request body was not received completely within `bodyTimeout`. Nothing was sent to the server.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export class BodyTimeout extends Schema.TaggedError<BodyTimeout>("effect-dgen/DgenProxy/BodyTimeout")(
  "BodyTimeout",
  { ...requestFields, timeoutMillis: Schema.Number }
) {
  override get message(): string {
    return `${this.server}: the request body of "${this.tag}" was not received within ${this.timeoutMillis} ms`
  }
}

/**
 * A page of another origin sent the request with a cookie or with HTTP authentication, and the group's `allowedOrigins`
 * does not list it. The request had no effect. `origin` is `"null"` if the browser has not named the origin.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export class CrossOriginRequest
  extends Schema.TaggedError<CrossOriginRequest>("effect-dgen/DgenProxy/CrossOriginRequest")(
    "CrossOriginRequest",
    { ...requestFields, origin: Schema.String }
  )
{
  override get message(): string {
    return `${this.server}: the request for "${this.tag}" was refused, because it has the browser's credentials and comes ` +
      `from another origin, ${this.origin}. If you trust that origin, add it to allowedOrigins. ` +
      "A reverse proxy must pass on the Host header, with its port"
  }
}

/**
 * A view was read, but its server does not exist. `tuid` is the address in the request, and `tag` is the view.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export class ServerNotFound extends Schema.TaggedError<ServerNotFound>("effect-dgen/DgenProxy/ServerNotFound")(
  "ServerNotFound",
  { server: Schema.String, tuid: Schema.String, tag: Schema.String }
) {
  override get message(): string {
    return `${this.server} ${this.tuid}: the view "${this.tag}" has no value, because the server does not exist`
  }
}

/**
 * The serving process already has `maxSubscriptions` open subscriptions for this group. Retry later.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export class TooManySubscriptions
  extends Schema.TaggedError<TooManySubscriptions>("effect-dgen/DgenProxy/TooManySubscriptions")(
    "TooManySubscriptions",
    { ...requestFields, limit: Schema.Number }
  )
{
  override get message(): string {
    return `${this.server}: cannot subscribe to "${this.tag}", because ${this.limit} subscriptions are open. ` +
      "Retry later, or raise maxSubscriptions"
  }
}

/** Annotates an error schema with an HTTP status and an OpenAPI description. */
const withStatus = <S extends Schema.Top>(
  status: number,
  schema: S,
  description?: string
): Schema.Codec<S["Type"], unknown, S["DecodingServices"], S["EncodingServices"]> =>
  schema.annotate({ httpApiStatus: status, ...(description === undefined ? {} : { description }) } as never)

const invalidAddress = withStatus(400, Errors.InvalidTuid, "The server address is invalid.")
const internalError = withStatus(500, InternalError, "An internal error occurred. The cause is logged with this id.")
const payloadTooLarge = withStatus(413, Errors.PayloadTooLarge, "The request body or the message is too large.")

/** The errors of a cast. Except for `StoreUnavailable` and `InternalError`, they mean that nothing was sent. */
export const castErrors = [
  withStatus(400, Errors.InvalidPayload, "The payload does not match its schema."),
  invalidAddress,
  withStatus(400, Errors.InvalidOption, "The idempotency key is invalid, or the endpoint does not support one."),
  payloadTooLarge,
  withStatus(429, Errors.QueueFull, "The server's queue is full."),
  internalError,
  withStatus(503, StoreUnavailable, "The store is unavailable. The message may or may not have been processed.")
] as const

/** The errors of a call, in addition to its declared error. */
export const callErrors = [
  ...castErrors,
  withStatus(409, UniqueViolation, "Another server has the same key in a unique index."),
  withStatus(410, Errors.ServerKilled, "The server was killed while the call was waiting."),
  withStatus(410, MessageRemoved, "An operator removed the message."),
  withStatus(
    422,
    Errors.IdempotencyKeyReused,
    "The idempotency key was already used for a different message or payload."
  ),
  withStatus(500, Errors.HandlerCrashed, "The handler crashed. The cause is logged with this id."),
  withStatus(500, Errors.DeadLettered, "The message was dead-lettered. The cause is logged with this id."),
  withStatus(503, Errors.Overloaded, "The process is overloaded. The call was not sent, and had no effect."),
  withStatus(503, MessageExpired, "The message expired before it was handled, and had no effect."),
  withStatus(503, Errors.Locked, "The message requested a lock, but the server is already locked."),
  withStatus(503, Errors.LockFenced, "The lock was broken while the message was handled."),
  withStatus(503, Errors.ServerStopped, "The server has stopped in this process."),
  withStatus(504, Errors.CallTimeout, "The call timed out. The message may still be processed.")
] as const

/** The errors that can end a subscription after it has begun. */
export const streamErrors = [
  internalError,
  withStatus(503, StoreUnavailable, "The store is unavailable.")
] as const

/** The errors of reading a view. */
export const readErrors = [
  invalidAddress,
  withStatus(404, ServerNotFound, "The server does not exist."),
  ...streamErrors
] as const

/** The errors of a subscription. */
export const subscriptionErrors = [
  invalidAddress,
  withStatus(429, TooManySubscriptions, "The process has reached its limit of subscriptions."),
  ...streamErrors
] as const

export const cursorExpired = withStatus(
  410,
  CursorExpired,
  "The cursor has expired. Discard what you derived from the events, and subscribe again without one."
)

/** The errors of a subscription to an event log. */
export const eventErrors = [
  ...subscriptionErrors,
  withStatus(400, Errors.InvalidOption, "The cursor is garbled, or belongs to another server."),
  cursorExpired
] as const

/** The errors of checking the origin of an HTTP request, and of reading its body. */
export const httpGuardErrors = [
  withStatus(403, CrossOriginRequest, "The request has a browser's credentials, and its origin is not allowed."),
  withStatus(408, BodyTimeout, "The request body was not received in time."),
  payloadTooLarge
] as const

/**
 * Default status of a declared error. Such an error is a regular reply: the server's state does not allow the request.
 */
const DECLARED_STATUS = 409

/** Returns the error schemas of a call with their statuses. A union is split if any member has its own status. */
export const declaredErrors = (error: Schema.Top): ReadonlyArray<Schema.Top> => {
  if (SchemaAST.isNever(error.ast)) return []
  if (hasStatus(error)) return [error]
  return unionMembers(error).some(hasNestedStatus)
    ? unionMembers(error).flatMap(declaredErrors)
    : [withStatus(DECLARED_STATUS, error)]
}

const unionMembers = (schema: Schema.Top): ReadonlyArray<Schema.Top> =>
  (schema as { readonly members?: ReadonlyArray<Schema.Top> }).members ?? []

export const getStatus = SchemaAST.resolveAt<number>("httpApiStatus")

/** Returns the status of the first of `schemas` that accepts an error. */
export const findStatus = (schemas: ReadonlyArray<Schema.Top>, error: unknown): number | undefined => {
  const schema = schemas.find((schema) => Schema.is(schema)(error))
  return schema && getStatus(schema.ast)
}

const hasStatus = ({ ast }: Schema.Top): boolean => getStatus(ast) !== undefined

/** Returns whether a schema or any of its union members has a status. */
const hasNestedStatus = (schema: Schema.Top): boolean => hasStatus(schema) || unionMembers(schema).some(hasNestedStatus)
