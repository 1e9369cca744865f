/**
 * Stores a message outside the queue while its locked handler runs. If the handler cannot finish, the message is
 * requeued (rule R19), or dead-lettered after too many attempts (rule R12).
 *
 * The message is stored under its lock token from the commit that dequeues it until the commit that finishes handling
 * it. A message is always in exactly one place: the queue, a lock, or the dead letters.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import * as DeadLetters from "../../queue/deadLetters.ts"
import * as Envelopes from "../../queue/envelope.ts"
import * as Queue from "../../queue/queue.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import * as Chunks from "../../transaction/chunks.ts"
import { signalKey } from "../../transaction/watch.ts"
import * as Replies from "../client/replyCodec.ts"
import { replyIfWaiting } from "../client/replyDelivery.ts"
import type { ServerHeader } from "../storage/header.ts"
import * as IdempotencyRecords from "../storage/idempotencyRecords.ts"
import type { ServerKeys } from "../storage/layout.ts"
import { writeHeader } from "../storage/state.ts"
import * as TimerMessages from "../storage/timerMessages.ts"

/** A message that is being dead-lettered. */
export interface NewDeadLetter {
  /** The message id, unique within its server. */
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

/**
 * Writes the header without its lock, and requeues the locked message, if one is stored. With a `cause`, this counts as
 * a failed delivery attempt, and the message is dead-lettered at `threshold`.
 */
export const endLock = (
  tx: Attempt,
  keys: ServerKeys,
  header: ServerHeader,
  threshold: number,
  cause: string | undefined
): Effect.Effect<NewDeadLetter | undefined> => {
  const { attempts, token } = header.lock!
  signalKey(tx.keyspace, tx, keys.header)
  writeHeader(tx, keys, { ...header, lock: undefined })
  if (attempts === undefined) return Effect.undefined
  return cause === undefined
    ? requeue(tx, keys, token, attempts, Infinity, "")
    : requeue(tx, keys, token, attempts + 1, threshold, cause)
}

/** The cause recorded for a message whose lock was broken. */
export const LOCK_BROKEN_CAUSE = "the lock was broken before the locked handler finished"

/**
 * Moves the message stored under a lock to the tail of the queue. If the message has reached `threshold` failed
 * delivery attempts, dead-letters it instead and returns the dead letter.
 */
const requeue = (
  tx: Attempt,
  keys: ServerKeys,
  token: Uint8Array,
  attempts: number,
  threshold: number,
  cause: string
): Effect.Effect<NewDeadLetter | undefined> =>
  Effect.flatMap(Chunks.read(tx, keys.lockMessage(token)), (stored) => {
    if (stored === undefined) return Effect.undefined
    clearLockedMessage(tx, keys, token)
    const message = stored.bytes
    const envelope = Result.getOrUndefined(Envelopes.decode(message))
    if (attempts < threshold) {
      const item = Queue.push(tx, keys, message, attempts)
      // `Queue.push` counts the message as enqueued a second time. The queue length stays correct, because the message
      // was counted as dequeued when the lock was acquired.
      keys.notify(tx)
      return envelope?.timer === undefined
        ? Effect.undefined
        : Effect.as(TimerMessages.trackRequeued(tx, keys, envelope.timer.generation, item), undefined)
    }
    const id = envelope?.id ?? Buffer.from(token).toString("hex")
    const deadLetter = { id, message, attempts, cause: sanitizeText(cause) }
    return Effect.as(writeDeadLetter(tx, keys, deadLetter), deadLetter)
  })

/** Writes a dead letter, replies to the message's waiting caller, and frees its idempotency record. */
export const writeDeadLetter = (
  tx: Attempt,
  keys: ServerKeys,
  deadLetter: NewDeadLetter,
  reply = Replies.deadLettered(deadLetter.attempts, deadLetter.cause)
): Effect.Effect<void> => {
  DeadLetters.write(tx, keys, deadLetter)
  const { caller, key, tag = "" } = Result.getOrElse(
    Envelopes.decode(deadLetter.message),
    (): Partial<Envelopes.Envelope> => ({})
  )
  const delivered = caller === undefined ? Effect.void : replyIfWaiting(keys, tx, caller, reply)
  return key === undefined
    ? delivered
    : Effect.andThen(delivered, IdempotencyRecords.free(tx, keys, { key, messageId: deadLetter.id, tag, reply }))
}
