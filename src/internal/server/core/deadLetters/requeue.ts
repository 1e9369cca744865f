/**
 * Stores a message outside the queue while its locked handler runs. If the handler cannot finish, the message is
 * requeued, or dead-lettered after too many attempts.
 *
 * The message is stored under its lock token from the commit that dequeues it until the commit that finishes handling
 * it. A message is always in exactly one place: the queue, a lock, or the dead letters.
 */
import * as Effect from "effect/Effect"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import * as DeadLetters from "../../../queue/deadLetters.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import { describeProblem, type ErrorText } from "../../../queue/itemHeader.ts"
import * as Queue from "../../../queue/queue.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../../store/transaction/chunks.ts"
import { signalKey } from "../../../store/watches/watch.ts"
import { scheduleMarkerExpiry } from "../../storage/agenda/markerExpiry.ts"
import type { ServerHeader } from "../../storage/header.ts"
import * as IdempotencyRecords from "../../storage/idempotency/records.ts"
import type { ServerKeys } from "../../storage/layout.ts"
import { writeHeader } from "../../storage/stateWrite.ts"
import * as TimerMessages from "../../storage/timers/messages.ts"
import * as Replies from "../client/replyCodec.ts"
import { replyIfWaiting } from "../client/replyDelivery.ts"
import { recordUnhandled } from "../steps/unhandled.ts"

/** A message that is being dead-lettered. */
export interface NewDeadLetter {
  /** The message's identity. */
  readonly id: string
  readonly message: Uint8Array
  readonly attempts: number
  readonly cause: string
}

/** Stores a message under the lock token while its locked handler runs. */
export const storeLockedMessage = (tx: Attempt, keys: ServerKeys, token: Uint8Array, message: Uint8Array): void =>
  Chunks.write(tx, keys.lockMessage(token), message)

/** Deletes the message stored under a lock, after it has been handled. */
export const clearLockedMessage = (tx: Attempt, keys: ServerKeys, token: Uint8Array): void =>
  Chunks.clear(tx, keys.lockMessage(token))

/** Writes the header without its lock, which fences the lock's owner. */
export const clearLock = (tx: Attempt, keys: ServerKeys, header: ServerHeader): void => {
  signalKey(tx.keyspace, tx, keys.header)
  writeHeader(tx, keys, { ...header, lock: undefined })
}

/**
 * Ends a lock, and moves its message, if one is stored, to the tail of the queue with `error` as its last error. With a
 * `threshold`, an error counts as a failed delivery attempt, and can dead-letter the message instead.
 */
export const endLock = (
  tx: Attempt,
  keys: ServerKeys,
  header: ServerHeader,
  threshold: number | undefined,
  error: ErrorText | undefined
): Effect.Effect<NewDeadLetter | undefined> => {
  const { attempts: earlier, kind, millis, token } = header.lock!
  clearLock(tx, keys, header)
  if (earlier === undefined) {
    // A priority call is not stored, so no later handling clears its waiting marker, and its process may have crashed.
    return kind === "call" ? Effect.as(scheduleMarkerExpiry(tx, keys, millis), undefined) : Effect.undefined
  }
  const isCounted = error !== undefined && threshold !== undefined
  const attempts = isCounted ? earlier + 1 : earlier
  return Effect.flatMap(Chunks.read(tx, keys.lockMessage(token)), (stored) => {
    if (stored === undefined) return Effect.undefined
    clearLockedMessage(tx, keys, token)
    const message = stored.bytes
    const envelope = Envelopes.tryDecode(message)
    if (!isCounted || attempts < threshold) {
      const item = Queue.push(tx, keys, message, { attempts, failure: error && { ...error, millis: tx.timeMillis } })
      // `Queue.push` counts the message as enqueued a second time. The queue length stays correct, because the message
      // was counted as dequeued when the lock was acquired.
      keys.notify(tx)
      return envelope?.timer === undefined
        ? Effect.undefined
        : Effect.as(TimerMessages.trackRequeued(tx, keys, envelope.timer.generation, item), undefined)
    }
    const id = envelope?.id ?? Bytes.toHex(token)
    const deadLetter = { id, message, attempts, cause: sanitizeText(error.stack) }
    return Effect.as(writeDeadLetter(tx, keys, deadLetter), deadLetter)
  })
}

/** The error recorded for a message whose lock was broken. */
export const LOCK_BROKEN_CAUSE = describeProblem("the lock was broken before the locked handler finished")

/** Writes a dead letter, replies to the message's waiting caller, and frees its idempotency record. */
export const writeDeadLetter = (tx: Attempt, keys: ServerKeys, deadLetter: NewDeadLetter): Effect.Effect<void> => {
  DeadLetters.write(tx, keys, deadLetter)
  return Effect.andThen(
    abandonMessage(tx, keys, deadLetter, Replies.deadLettered(deadLetter.attempts, deadLetter.cause)),
    recordUnhandled(tx, keys, deadLetter, "deadLettered")
  )
}

/** Sends `reply` to the callers of a message that will not be handled, and frees its idempotency record. */
export const abandonMessage = (
  tx: Attempt,
  keys: ServerKeys,
  { id, message }: Pick<NewDeadLetter, "id" | "message">,
  reply: Uint8Array
): Effect.Effect<void> => {
  const { caller, key, tag = "" } = Envelopes.tryDecode(message) ?? {}
  const delivered = caller === undefined ? Effect.void : replyIfWaiting(keys, tx, caller, reply)
  return key === undefined
    ? delivered
    : Effect.andThen(delivered, IdempotencyRecords.free(tx, keys, { key, messageId: id, tag, reply }))
}
