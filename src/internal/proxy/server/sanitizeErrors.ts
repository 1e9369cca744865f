/**
 * What leaves the process of what went wrong. Errors keep what they tell of the request, with the address in place of the
 * tuid; what they tell of the server's inside is replaced by an id, under which it is logged.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import { BackendError } from "../../../BackendError.ts"
import { isInstanceOf, formatValue } from "../../diagnostics/formatValue.ts"
import * as Errors from "../../server/definition/errors.ts"
import { logError } from "../../telemetry/logging.ts"
import { StoreUnavailable, InternalError } from "../definition/errors.ts"

/** The request that went wrong. */
export interface FailedRequest {
  readonly server: string
  readonly tag: string
  /** The address, as whoever asked wrote it. */
  readonly address: unknown
  /** The key that whoever asked sent. */
  readonly key: string | undefined
}

/** Enough that nobody guesses one, and little enough to read out on the phone. */
const ID_BYTES = 9

const newId = (): string =>
  Array.from(globalThis.crypto.getRandomValues(new Uint8Array(ID_BYTES)), (byte) => byte.toString(16).padStart(2, "0"))
    .join("")

/** Gives whatever is wrong an id, and logs it. */
const logWithId = (request: FailedRequest, cause: Cause.Cause<unknown>, makeError: (id: string) => unknown): Effect.Effect<unknown> =>
  Effect.suspend(() => {
    const { address, server, tag } = request
    const id = newId()
    const text = `${server} ${formatValue(address)}: "${tag}" from outside went wrong. Who asked was told the id ${id}`
    return Effect.as(Effect.annotateLogs(logError(text, cause), { server, tag, id }), makeError(id))
  })

/** What went wrong, as it may be told. An interruption stays one. */
export const sanitizeCause = (request: FailedRequest, cause: Cause.Cause<unknown>): Effect.Effect<unknown> => {
  const failure = cause.reasons.find((reason) => reason._tag === "Fail")
  if (failure !== undefined) return sanitizeError(request, failure.error, cause)
  return Cause.hasDies(cause) ? toInternalError(request, cause) : Effect.failCause(cause as Cause.Cause<never>)
}

const toInternalError = (request: FailedRequest, cause: Cause.Cause<unknown>): Effect.Effect<unknown> =>
  logWithId(request, cause, (id) => new InternalError({ ...identify(request), id }))

const identify = ({ server, tag }: FailedRequest) => ({ server, tag })

/** The class of an error, as far as it is made anew with other values. */
type ErrorClass = (new(fields: any) => object) & { readonly fields: object }

/** The error with other values. */
const copyError = (type: ErrorClass, error: unknown, values: object): unknown =>
  new type({
    ...Object.fromEntries(Object.keys(type.fields).map((field) => [field, (error as any)[field]])),
    ...values
  })

/** Mistakes of the program that is asked. */
const INTERNAL: ReadonlyArray<ErrorClass> = [Errors.UnknownMessage, Errors.WouldDeadlock]

/** What has, in one of its fields, a text of the server's inside. */
const WITH_CAUSE: ReadonlyArray<readonly [ErrorClass, field: string]> = [
  [Errors.HandlerCrashed, "cause"],
  [Errors.DeadLettered, "cause"],
  [Errors.ServerStopped, "reason"]
]

/** What tells of the request and nothing else, but for the tuid. */
const WITH_TUID: ReadonlyArray<ErrorClass> = [
  Errors.CallTimeout,
  Errors.InvalidPayload,
  Errors.IdempotencyKeyReused,
  Errors.Locked,
  Errors.LockFenced,
  Errors.PayloadTooLarge,
  Errors.QueueFull,
  Errors.ServerKilled,
  Errors.TooManyIdempotencyKeys
]

const sanitizeError = (request: FailedRequest, error: unknown, cause: Cause.Cause<unknown>): Effect.Effect<unknown> => {
  const tuid = formatValue(request.address)
  if (isInstanceOf(error, BackendError)) return logWithId(request, cause, (id) => new StoreUnavailable({ ...identify(request), id }))
  if (INTERNAL.some((type) => isInstanceOf(error, type))) return toInternalError(request, cause)
  const withCause = WITH_CAUSE.find(([type]) => isInstanceOf(error, type))
  if (withCause !== undefined) {
    return logWithId(request, cause, (id) => copyError(withCause[0], error, { tuid, [withCause[1]]: `see the log for ${id}` }))
  }
  if (isInstanceOf(error, Errors.InvalidTuid)) {
    return Effect.succeed(new Errors.InvalidTuid({ server: request.server, problem: BAD_ADDRESS }))
  }
  if (isInstanceOf(error, Errors.InvalidOption)) {
    // of the options the key alone comes from outside
    return error.option === "idempotencyKey"
      ? Effect.succeed(new Errors.InvalidOption({ server: request.server, option: "idempotencyKey", problem: BAD_KEY }))
      : toInternalError(request, cause)
  }
  const type = WITH_TUID.find((type) => isInstanceOf(error, type))
  // the rest is what the message declares
  if (type === undefined) return Effect.succeed(error)
  return Effect.succeed(copyError(type, error, type === Errors.IdempotencyKeyReused ? { tuid, idempotencyKey: request.key ?? "" } : { tuid }))
}

const BAD_KEY = "must have 1 to 256 bytes, with whom it is of"
const BAD_ADDRESS = "no server can have it"
