/**
 * Answers to calls: `[kind, ...]` as MessagePack, where the kind says whether a handler succeeded, failed with its
 * message's error, or the library answers instead of it. An answer is encoded where the handler ran and decoded where
 * the call was made, also within one process, so that both see the same whatever lies between them.
 */
import * as Exit from "effect/Exit"
import * as Result from "effect/Result"
import { equalsBytes } from "../../../Tuple.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import { codecOf, packData, packValue, unpackValue } from "../../encoding/codec.ts"
import {
  DeadLettered,
  HandlerCrashed,
  IdempotencyKeyReused,
  ServerKilled,
  ServerStopped,
  TooManyIdempotencyKeys
} from "../definition/errors.ts"
import type { ReplyExit, Message } from "../definition/model.ts"
import { type AddressedServer, serverIdentity } from "../storage/layout.ts"

const SUCCESS = 0
const FAILURE = 1
const CRASHED = 2
const STOPPED = 3
const DEAD_LETTERED = 4
const KILLED = 5
const KEY_REUSED = 6
const TOO_MANY_KEYS = 7
const IN_PROGRESS = 8

/** The largest answer: below what fits a transaction beside the rest of its batch. */
const MAX_REPLY_BYTES = 5_000_000

/** The bytes of an answer that says a handler crashed. */
export const crashed = (cause: string): Uint8Array => packValue([CRASHED, sanitizeText(cause)])

/** The bytes of an answer that says the server stopped. */
export const stopped = (reason: string): Uint8Array => packValue([STOPPED, sanitizeText(reason)])

/** The bytes of an answer that says the message is a dead letter now. */
export const deadLettered = (attempts: number, cause: string): Uint8Array =>
  packValue([DEAD_LETTERED, sanitizeText(cause), attempts])

/** The bytes of an answer that says the server was killed. */
export const killed: Uint8Array = packValue([KILLED])

/** The bytes of an answer that says the key belongs to another message. */
export const keyReused = (key: string): Uint8Array => packValue([KEY_REUSED, key])

/** The bytes of an answer that says there is no place for another key. */
export const tooManyKeys = (limit: number): Uint8Array => packValue([TOO_MANY_KEYS, limit])

/** The bytes that say to wait with the key: an earlier message with it is under way. */
export const inProgress: Uint8Array = packValue([IN_PROGRESS])

/** Whether bytes say to wait with the key. */
export const isInProgress = (bytes: Uint8Array): boolean => equalsBytes(bytes, inProgress)

/** The bytes of an answer, and what is wrong when they only say that the handler crashed. */
export interface EncodedReply {
  readonly bytes: Uint8Array
  readonly problem: string | undefined
}

/** The bytes of what a handler answered; one that does not fit its schema becomes an answer that says so (rule R9). */
export const encode = (message: Message, reply: ReplyExit): Uint8Array => encodeChecked(message, reply).bytes

/** Like `encode`, with what is wrong. */
export const encodeChecked = (message: Message, reply: ReplyExit): EncodedReply => {
  if (Exit.isSuccess(reply)) return encodeWith(SUCCESS, "reply", message, reply.value)
  for (const reason of reply.cause.reasons) {
    if (reason._tag === "Fail") return encodeWith(FAILURE, "error", message, reason.error)
  }
  return encodingFailure("the answer holds neither a value nor an error")
}

const encodingFailure = (problem: string): EncodedReply => ({ bytes: crashed(problem), problem })

const encodeWith = (kind: number, label: string, message: Message, value: unknown): EncodedReply => {
  const encoded = codecOf(kind === SUCCESS ? message.success : message.error).encode(value)
  if (Result.isFailure(encoded)) {
    const { field, problem } = encoded.failure
    return encodingFailure(
      `the ${label} of "${message.tag}" does not fit its schema${field === "" ? "" : ` at "${field}"`}: ${problem}`
    )
  }
  const packed = packData([kind, encoded.success ?? null])
  if (Result.isFailure(packed)) {
    return encodingFailure(`the ${label} of "${message.tag}" cannot be kept: ${packed.failure.problem}`)
  }
  const bytes = packed.success
  return bytes.length <= MAX_REPLY_BYTES
    ? { bytes, problem: undefined }
    : encodingFailure(`the ${label} of "${message.tag}" has ${bytes.length} bytes, and at most ${MAX_REPLY_BYTES} fit`)
}

/** What a call ends with. */
export const decode = (server: AddressedServer, message: Message, bytes: Uint8Array): ReplyExit => {
  const tag = message.tag
  const handlerCrashed = (problem: string) => Exit.fail(new HandlerCrashed({ ...serverIdentity(server), tag, cause: problem }))
  const data = unpackValue(bytes)
  if (Result.isFailure(data)) return handlerCrashed(`the answer cannot be read: ${data.failure}`)
  if (!Array.isArray(data.success)) return handlerCrashed("the answer cannot be read")
  const [kind, value, attempts] = data.success as Array<unknown>
  switch (kind) {
    case SUCCESS:
    case FAILURE: {
      const decoded = codecOf(kind === SUCCESS ? message.success : message.error).decode(value)
      if (Result.isFailure(decoded)) return handlerCrashed(`the answer does not fit its schema: ${decoded.failure.problem}`)
      return kind === SUCCESS ? Exit.succeed(decoded.success) : Exit.fail(decoded.success)
    }
    case STOPPED:
      if (typeof value === "string") return Exit.fail(new ServerStopped({ ...serverIdentity(server), reason: value }))
      break
    case DEAD_LETTERED:
      if (typeof value === "string" && typeof attempts === "number") {
        return Exit.fail(new DeadLettered({ ...serverIdentity(server), tag, attempts, cause: value }))
      }
      break
    case KEY_REUSED:
      if (typeof value === "string") return Exit.fail(new IdempotencyKeyReused({ ...serverIdentity(server), tag, idempotencyKey: value }))
      break
    case TOO_MANY_KEYS:
      if (typeof value === "number") return Exit.fail(new TooManyIdempotencyKeys({ ...serverIdentity(server), tag, limit: value }))
      break
    case KILLED:
      return Exit.fail(new ServerKilled(serverIdentity(server)))
    case CRASHED:
      if (typeof value === "string") return handlerCrashed(value)
  }
  return handlerCrashed("the answer cannot be read: it is damaged")
}
