/**
 * Validates and encodes outgoing messages, whether they go through the queue or bypass it. An invalid message is rejected
 * before anything is written, with an error that names the field and the problem.
 */
import * as Clock from "effect/Clock"
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import * as Result from "effect/Result"
import { formatValue } from "../../../base/diagnostics/formatValue.ts"
import { getCodec, tryPackValue } from "../../../base/encoding/codec.ts"
import { canonicalPayload, IDENTITY_LENGTH } from "../../../base/encoding/identity.ts"
import { decodeMsgpack } from "../../../base/encoding/msgpack.ts"
import { resemblesOptions } from "../../../base/options/unknownOptions.ts"
import { currentTraceContext } from "../../../base/telemetry/traceContext.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { traceToStore } from "../../../store/transaction/guards/strictMode.ts"
import { countChunks } from "../../../store/transaction/operations/chunks.ts"
import { nextIdentity } from "../../../store/transaction/operations/identities.ts"
import { storeTimeMillis } from "../../../store/transaction/time/storeTime.ts"
import { InvalidOption, type InvalidPayload, PayloadTooLarge } from "../../definition/errors/errors.ts"
import type { CastInput, Definition, Message, MessageKind, SendTerms } from "../../definition/model/model.ts"
import { serverIdentity } from "../../storage/layout/layout.ts"
import { checkPayloadSize, invalidPayload, MAX_MESSAGE_BYTES } from "../../storage/layout/payloadErrors.ts"
import type { ClientTarget, Recipient } from "../../storage/layout/target.ts"
import { isKeyIndexed, type Outgoing } from "./resent.ts"
import { checkSendOptions, SEND_OPTIONS } from "./sendOptions.ts"

/**
 * Maximum total size of the casts that are sent together, in bytes. They share a transaction, which also contains other
 * writes.
 */
const MAX_CAST_BATCH_BYTES = 9_000_000

/**
 * Estimated transaction overhead per chunk of a queued message, in bytes: three copies of its key, and part of a
 * counter update.
 */
const CHUNK_OVERHEAD_BYTES = 512

/** A validated message. `data` is its schema-encoded payload. */
export interface CheckedMessage extends SendTerms {
  readonly message: Message
  readonly data: unknown
}

export type MessageValidationError = InvalidPayload | InvalidOption

const failUnknown = (server: Recipient, tag: unknown, problem: string) =>
  Result.fail(new InvalidOption({ ...serverIdentity(server), tag: formatValue(tag), option: "tag", problem }))

/** Validates a message's tag, kind and payload against the server's definition. */
export const checkMessage = (
  server: Recipient,
  kinds: ReadonlyArray<MessageKind>,
  operation: string,
  tag: string,
  payload: unknown,
  { expiresMillis, key }: SendTerms = {}
): Result.Result<CheckedMessage, MessageValidationError> => {
  const { definition } = server
  const message = typeof tag === "string" ? definition.messages.get(tag) : undefined
  if (message === undefined || !kinds.includes(message.kind)) {
    const accepted = [...definition.messages.values()].filter(({ kind }) => kinds.includes(kind)).map(({ tag }) => tag)
    const reason = message === undefined ? "the definition has no such message" : `it is a ${message.kind}`
    return failUnknown(
      server,
      tag,
      `${operation} cannot send this message: ${reason}. Use one of: ${accepted.join(", ")}`
    )
  }
  if (message.payload === undefined) {
    return payload === undefined
      ? Result.succeed({ message, data: null, key, expiresMillis })
      : Result.fail(invalidPayload(server, tag, { field: "", problem: "this message takes no payload" }))
  }
  const encoded = getCodec(message.payload).encode(payload)
  return Result.isFailure(encoded)
    ? Result.fail(invalidPayload(server, tag, encoded.failure))
    : Result.succeed({ message, data: encoded.success, key, expiresMillis })
}

/**
 * Returns the id of a message that a transaction sends. It is derived from the sender and the message, but not from a
 * timer's due time.
 */
export const identifyMessage = (
  tx: Attempt,
  { definition, keys }: Recipient,
  { data, message }: CheckedMessage,
  timer?: { readonly id: string | undefined }
): string =>
  nextIdentity(tx, {
    subject: [timer === undefined ? "message" : "timer", definition.name, keys.tuid, message.tag, timer?.id ?? null],
    payload: () => canonicalPayload(message.payload, data)
  })

/** Encodes a validated message as an envelope, the form in which it is stored, and checks its size. */
export const encodeMessage = (
  server: Recipient,
  id: string,
  checked: CheckedMessage,
  caller: Envelopes.Caller | undefined,
  metadata: SendMetadata
): Result.Result<Uint8Array, PayloadTooLarge | InvalidPayload> => {
  const { tag } = checked.message
  const packed = Envelopes.tryEncode({
    id,
    tag,
    payload: checked.data,
    caller,
    key: checked.key,
    isKeyIndexed: isKeyIndexed(server, tag, checked),
    expiresMillis: checked.expiresMillis,
    trace: metadata.trace,
    millis: metadata.millis
  })
  return Result.isFailure(packed)
    ? Result.fail(invalidPayload(server, tag, packed.failure))
    : checkPayloadSize(server, tag, packed.success, MAX_MESSAGE_BYTES)
}

/** A placeholder for the id, where only the size of a message matters. */
const ANY_ID = "0".repeat(IDENTITY_LENGTH)

/**
 * Encodes and decodes a message that bypasses the queue, so that the same size limits and schema conversions apply as to a
 * queued message. Returns the encoded and the decoded payload, and the recipient's own declaration of the message, because a
 * sender in another bundle has other classes. `unpackPayload` makes another copy from `packed`.
 */
export const roundTripPayload = (
  server: Recipient,
  checked: CheckedMessage,
  caller: Envelopes.Caller | undefined
): Result.Result<UnpackedPayload, PayloadTooLarge | InvalidPayload> => {
  // An envelope holds the payload in an array, which counts towards the limit of its depth.
  const packed = tryPackValue([checked.data ?? null])
  // Only a payload that is invalid or near the limit needs the envelope, for its error.
  if (Result.isFailure(packed) || packed.success.length > MAX_MESSAGE_BYTES / 2) {
    const envelope = encodeMessage(server, ANY_ID, checked, caller, { trace: undefined, millis: 0 })
    if (Result.isFailure(envelope)) return Result.fail(envelope.failure)
  }
  const message = server.definition.messages.get(checked.message.tag) ?? checked.message
  return unpackPayload(server, message, Result.getOrThrow(packed))
}

/** A payload in its three forms: as bytes, as the JSON value `data`, and as its handler receives it. */
export interface UnpackedPayload {
  readonly message: Message
  readonly packed: Uint8Array
  readonly data: unknown
  readonly payload: unknown
}

export const unpackPayload = (
  server: Recipient,
  message: Message,
  packed: Uint8Array
): Result.Result<UnpackedPayload, InvalidPayload> => {
  const [data] = decodeMsgpack(packed, []) as [unknown]
  if (message.payload === undefined) return Result.succeed({ message, packed, data, payload: undefined })
  const decoded = getCodec(message.payload).decode(data)
  return Result.isFailure(decoded)
    ? Result.fail(invalidPayload(server, message.tag, decoded.failure))
    : Result.succeed({ message, packed, data, payload: decoded.success })
}

/** An encoded cast. */
export interface Cast extends Outgoing {
  readonly bytes: Uint8Array
}

/** The trace context and the send time of a message. */
export type SendMetadata = Pick<Envelopes.Envelope, "trace" | "millis">

/** Returns the trace context and the current time of `fiber`. */
export const getSendMetadata = ({ tenant }: ClientTarget, fiber: Fiber.Fiber<unknown, unknown>): SendMetadata => ({
  trace: currentTraceContext(fiber.context),
  millis: storeTimeMillis(tenant.backend, fiber.getRef(Clock.Clock))
})

/** Returns the trace context of a fiber's `context`, and the time of its transaction. */
export const metadataInTransaction = (tx: Attempt, context: Context.Context<never>): SendMetadata => ({
  trace: traceToStore(tx, currentTraceContext(context)),
  millis: tx.timeMillis
})

/** The trace context and the current time of the running fiber. */
export const currentSendMetadata = (target: ClientTarget): Effect.Effect<SendMetadata> =>
  Effect.withFiber((fiber) => Effect.succeed(getSendMetadata(target, fiber)))

/**
 * Normalizes a cast to `[tag, payload, options]`. A cast without a payload may pass its options in the payload
 * position.
 */
const normalizeCast = ({ messages }: Definition, message: CastInput): CastInput => {
  const [tag, payload, options] = message
  const hasNoPayload = messages.has(tag) && messages.get(tag)!.payload === undefined
  const hasOptionsFirst = hasNoPayload && options === undefined && resemblesOptions(payload, SEND_OPTIONS)
  return hasOptionsFirst ? [tag, undefined, payload] : message
}

/** Validates and encodes casts. Fails as a whole if any cast is invalid. */
export const encodeCasts = (
  server: Recipient,
  operation: string,
  messages: ReadonlyArray<CastInput>,
  metadata: SendMetadata,
  identify: (cast: CheckedMessage) => string
): Result.Result<Array<Cast>, MessageValidationError | PayloadTooLarge> => {
  const items: Array<Cast> = []
  const invalidMessage = (value: unknown) =>
    failUnknown(server, value, `${operation} expects an array of messages, each of the form [tag, payload]`)
  if (!Array.isArray(messages)) return invalidMessage(messages)
  for (const message of messages) {
    if (!Array.isArray(message)) return invalidMessage(message)
    const [tag, payload, options] = normalizeCast(server.definition, message as unknown as CastInput)
    const terms = checkSendOptions(server.definition.name, options, metadata.millis, SEND_OPTIONS)
    const checked = Result.flatMap(terms, (terms) => checkMessage(server, ["cast"], operation, tag, payload, terms))
    if (Result.isFailure(checked)) return Result.fail(checked.failure)
    const bytes = encodeMessage(server, identify(checked.success), checked.success, undefined, metadata)
    if (Result.isFailure(bytes)) return Result.fail(bytes.failure)
    const { data, expiresMillis, key } = checked.success
    items.push({ bytes: bytes.success, key, expiresMillis, payload: data, tag })
  }
  let bytes = 0
  for (const item of items) bytes += item.bytes.length + CHUNK_OVERHEAD_BYTES * countChunks(item.bytes.length)
  if (bytes <= MAX_CAST_BATCH_BYTES) return Result.succeed(items)
  return Result.fail(
    new PayloadTooLarge({ ...serverIdentity(server), tag: operation, bytes, limitBytes: MAX_CAST_BATCH_BYTES })
  )
}
