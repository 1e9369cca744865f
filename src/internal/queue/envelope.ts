/**
 * A message in the queue: `[format, tag, payload, caller, trace, millis, id, timer, key, checkedWith]` as MessagePack.
 * Decoders refuse what they do not know with a problem: bytes in a store can be damaged.
 */
import * as Result from "effect/Result"
import { packData, packValue, type Problem, unpackValue } from "../encoding/codec.ts"
import { encodeTraceContext, decodeTraceContext, type TraceContext } from "../telemetry/traceContext.ts"
import { INSTANCE_BYTES, isTime } from "../tenant/limits.ts"

const FORMAT = 1

/** Where a call's answer goes: the waiting layer, the call's number there, and when it was made. */
export interface Caller {
  readonly instance: Uint8Array
  readonly id: number
  readonly millis: number
}

/** A message as it is queued; the payload is plain data. */
export interface Envelope {
  readonly tag: string
  readonly payload: unknown
  readonly caller: Caller | undefined
  /** The span that it was sent in. */
  readonly trace: TraceContext | undefined
  /** When it was sent, by its sender's clock; 0 where that cannot be read. */
  readonly millis: number
  /** The id that it had when it was first queued, of a message that was put back. */
  readonly id?: string | undefined
  /**
   * The timer that sent it, and the time that it was sent for. The mark is that of the timer's setting, as long as nobody
   * has begun to handle the message.
   */
  readonly timer?: { readonly id: string; readonly due: number; readonly generation: Uint8Array | undefined } | undefined
  /** What tells it from every other message of its server that means something else. */
  readonly key?: string | undefined
  /** For a message that was cast without its definition: the checksum of the description that its payload matched. */
  readonly checkedWith?: number | undefined
}

/** A key stands in keys of the store. */
export const MAX_IDEMPOTENCY_KEY_BYTES = 256

/** Whether a value can be the key of a message. */
export const isIdempotencyKey = (value: unknown): value is string =>
  typeof value === "string" && value !== "" && value.isWellFormed() && Buffer.byteLength(value) <= MAX_IDEMPOTENCY_KEY_BYTES

const toArray = (
  { caller, checkedWith, id, key, millis, payload, tag, timer, trace }: Envelope
): ReadonlyArray<unknown> => [
  FORMAT,
  tag,
  payload ?? null,
  caller === undefined ? null : [caller.instance, caller.id, caller.millis],
  trace === undefined ? null : encodeTraceContext(trace),
  millis,
  id ?? null,
  timer === undefined ? null : [timer.id, timer.due, timer.generation ?? null],
  key ?? null,
  checkedWith ?? null
]

/** The bytes of a message, or what cannot be kept of its payload. */
export const tryEncode = (envelope: Envelope): Result.Result<Uint8Array, Problem> =>
  Result.mapError(packData(toArray(envelope)), ({ field, problem }) => ({ field: field.replace(/^2\.?/, ""), problem }))

/** The bytes of a message whose payload is known to be kept. */
export const encode = (envelope: Envelope): Uint8Array => packValue(toArray(envelope))

/** A message that leaves its place in the queue takes its id with it. */
export const withId = (bytes: Uint8Array, id: string): Uint8Array =>
  Result.match(decode(bytes), {
    // what cannot be read needs no id: nobody will ever handle it
    onFailure: () => bytes,
    onSuccess: (envelope) => envelope.id === undefined ? encode({ ...envelope, id }) : bytes
  })

/** The message of bytes, or what is wrong with them. */
export const decode = (bytes: Uint8Array): Result.Result<Envelope, string> =>
  Result.flatMap(unpackValue(bytes), (data): Result.Result<Envelope, string> => {
    if (!Array.isArray(data) || data[0] !== FORMAT) return Result.fail("not a message")
    const [, tag, rawPayload, caller, trace, rawMillis, rawId, rawTimer, rawKey, checksum] = data as Array<unknown>
    const payload = rawPayload ?? null
    const id = typeof rawId === "string" ? rawId : undefined
    const millis = isSafeInteger(rawMillis) ? rawMillis : 0
    const timer = decodeTimer(rawTimer)
    const key = isIdempotencyKey(rawKey) ? rawKey : undefined
    if (typeof tag !== "string") return Result.fail("a message without a name")
    if (caller === null || caller === undefined) {
      const checkedWith = isSafeInteger(checksum) ? checksum : undefined
      return Result.succeed({
        tag,
        payload,
        caller: undefined,
        trace: decodeTraceContext(trace),
        millis,
        id,
        timer,
        key,
        checkedWith
      })
    }
    if (!Array.isArray(caller)) return Result.fail("a message with an unknown caller")
    const [instance, callId, callMillis] = caller as Array<unknown>
    // a longer one has no key under which to answer it
    const isInstance = instance instanceof Uint8Array && instance.length === INSTANCE_BYTES
    if (!isInstance || !isSafeInteger(callId) || !isSafeInteger(callMillis)) {
      return Result.fail("a message with an unknown caller")
    }
    return Result.succeed({
      tag,
      payload,
      caller: { instance, id: callId, millis: callMillis },
      trace: decodeTraceContext(trace),
      millis,
      id,
      timer,
      key
    })
  })

const decodeTimer = (data: unknown): Envelope["timer"] => {
  if (!Array.isArray(data)) return undefined
  const [id, due, generation] = data as Array<unknown>
  if (typeof id !== "string" || !isTime(due)) return undefined
  return { id, due, generation: generation instanceof Uint8Array ? generation : undefined }
}

/** A message whose handling has begun leaves its place in the queue: it counts from now on, whatever becomes of its timer. */
export const detachFromTimer = (bytes: Uint8Array): Uint8Array => {
  const envelope = Result.getOrUndefined(decode(bytes))
  return envelope?.timer === undefined ? bytes : encode({ ...envelope, timer: { ...envelope.timer, generation: undefined } })
}

const isSafeInteger = (value: unknown): value is number => Number.isSafeInteger(value)
