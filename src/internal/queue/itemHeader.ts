/**
 * The header that precedes the message in a queue item. It records what has happened to the message in the queue, so it
 * is deleted with the item and needs no key of its own.
 *
 * ```
 * <attempts: 4 bytes>      the two highest bits say which of the following parts are present
 * <first seen: 8 bytes>
 * <length: 2 bytes> [retry requests, message, stack, time, next retry time, crashes unless 0]
 * ```
 *
 * A header always fits into the room that the item's first chunk leaves below the store's value limit.
 */
import * as Cause from "effect/Cause"
import * as Result from "effect/Result"
import { formatCause, formatThrownMessage } from "../base/diagnostics/formatError.ts"
import { sanitizeText } from "../base/diagnostics/sanitize.ts"
import * as Bytes from "../base/encoding/bytes.ts"
import { packValue, unpackValue } from "../base/encoding/codec.ts"
import { readUint32, writeUint32 } from "../base/encoding/fixedWidth.ts"
import { intrinsicLength } from "../base/encoding/tuple/element.ts"
import { isCount, isTime } from "../store/table/limits.ts"

const ATTEMPTS_BYTES = 4
const TIME_BYTES = 8
const LENGTH_BYTES = 2

const FIRST_SEEN_FLAG = 0x8000_0000
const DETAILS_FLAG = 0x4000_0000
const MAX_ATTEMPTS = DETAILS_FLAG - 1

const MAX_MESSAGE_CHARS = 1_000

/** Maximum size of an error's message and stack together. */
const MAX_ERROR_BYTES = 9_800

/** An error as text. `stack` contains the message, the stack trace and the nested causes. */
export interface ErrorText {
  readonly message: string
  readonly stack: string
}

export const describeCause = (cause: Cause.Cause<unknown>): ErrorText => ({
  message: formatThrownMessage(Cause.squash(cause)),
  stack: formatCause(cause)
})

export const describeProblem = (problem: string): ErrorText => ({ message: problem, stack: problem })

/** The last error of a message. */
export interface Failure extends ErrorText {
  readonly millis: number
  /** When the consumer that recorded the error runs again, if that is known. */
  readonly nextRetryMillis?: number | undefined
}

export interface ItemHeader {
  /** Number of failed delivery attempts. */
  readonly attempts: number
  /** How many of `attempts` were crashes of a call's ordinary handler. It is stored only with a `failure`. */
  readonly crashes?: number | undefined
  /** The time at which a consumer first failed to decode the message, if that has happened. */
  readonly firstSeenMillis?: number | undefined
  readonly failure?: Failure | undefined
  /** Number of times that an operator has asked for an immediate retry. */
  readonly retryRequests?: number | undefined
}

/** Returns whether a message has failed, is blocked, or waits for a version of the application that can decode it. */
export const isFailing = ({ attempts, failure, firstSeenMillis }: ItemHeader): boolean =>
  attempts > 0 || failure !== undefined || firstSeenMillis !== undefined

/** A header, and its size in the item. */
interface DecodedHeader extends ItemHeader {
  readonly length: number
}

const viewOf = (bytes: Uint8Array): DataView => new DataView(bytes.buffer, bytes.byteOffset)

const NO_HEADER: DecodedHeader = { attempts: 0, length: 0 }

/** Decodes an item's header. A corrupt value that is too short for a header is treated as having none. */
export const decodeHeader = (bytes: Uint8Array): DecodedHeader => {
  if (bytes.length < ATTEMPTS_BYTES) return NO_HEADER
  const first = readUint32(bytes, 0)
  if (first <= MAX_ATTEMPTS) return { attempts: first, length: ATTEMPTS_BYTES }
  const hasFirstSeen = first >= FIRST_SEEN_FLAG
  const length = hasFirstSeen ? ATTEMPTS_BYTES + TIME_BYTES : ATTEMPTS_BYTES
  if (bytes.length < length) return NO_HEADER
  const view = viewOf(bytes)
  const millis = hasFirstSeen ? view.getFloat64(ATTEMPTS_BYTES) : undefined
  const header = { attempts: first & MAX_ATTEMPTS, firstSeenMillis: isTime(millis) ? millis : undefined, length }
  if ((first & DETAILS_FLAG) === 0 || bytes.length < length + LENGTH_BYTES) return header
  const end = length + LENGTH_BYTES + view.getUint16(length)
  const details = Result.getOrUndefined(unpackValue(bytes.subarray(length + LENGTH_BYTES, end)))
  return Array.isArray(details) && end <= bytes.length ? { ...header, ...decodeDetails(details), length: end } : header
}

const decodeDetails = (
  [requests, message, stack, millis, next, crashes]: ReadonlyArray<unknown>
): Partial<ItemHeader> => ({
  ...isCount(crashes) && { crashes },
  retryRequests: isCount(requests) && requests > 0 ? requests : undefined,
  failure: typeof message === "string" && typeof stack === "string" && isTime(millis)
    ? { message, stack, millis, nextRetryMillis: isTime(next) ? next : undefined }
    : undefined
})

/** Sanitizes a text, and shortens it until it has at most `limitBytes`. */
const fit = (text: string, limitBytes: number): string => {
  for (let chars = limitBytes;; chars = Math.floor(chars * 0.9)) {
    const shortened = sanitizeText(text, chars)
    if (Buffer.byteLength(shortened) <= limitBytes) return shortened
  }
}

const encodeDetails = ({ crashes = 0, failure, retryRequests = 0 }: ItemHeader): Uint8Array | undefined => {
  if (failure === undefined) return retryRequests === 0 ? undefined : packValue([retryRequests])
  const { millis, nextRetryMillis } = failure
  const message = sanitizeText(failure.message, MAX_MESSAGE_CHARS)
  const stack = fit(failure.stack, MAX_ERROR_BYTES - Buffer.byteLength(message))
  const details = [retryRequests, message, stack, millis, isTime(nextRetryMillis) ? nextRetryMillis : null]
  return packValue(crashes === 0 ? details : [...details, crashes])
}

/** Returns a header followed by `message`. */
export const withHeader = (message: Uint8Array, header: ItemHeader): Uint8Array => {
  const { attempts, firstSeenMillis } = header
  const details = encodeDetails(header)
  const offset = firstSeenMillis === undefined ? ATTEMPTS_BYTES : ATTEMPTS_BYTES + TIME_BYTES
  const length = details === undefined ? offset : offset + LENGTH_BYTES + details.length
  const bytes = Bytes.allocUnsafe(length + intrinsicLength(message))
  const flags = (firstSeenMillis === undefined ? 0 : FIRST_SEEN_FLAG) + (details === undefined ? 0 : DETAILS_FLAG)
  writeUint32(bytes, 0, Math.min(MAX_ATTEMPTS, attempts) + flags)
  if (firstSeenMillis !== undefined) viewOf(bytes).setFloat64(ATTEMPTS_BYTES, firstSeenMillis)
  if (details !== undefined) {
    viewOf(bytes).setUint16(offset, details.length)
    bytes.set(details, offset + LENGTH_BYTES)
  }
  bytes.set(message, length)
  return bytes
}
