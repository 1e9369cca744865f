/**
 * The messages of locks: kept beside the queue while their locked handlers run, and put back when those cannot end
 * (rule R19), or among the dead letters when that happened too often (rule R12).
 *
 * A message lies under the token of its lock from the commit that took it off the queue to the one that ends its
 * handling: in the queue, under a lock, or among the dead letters, and never in two of these places.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as DeadLetters from "../../queue/deadLetters.ts"
import * as Envelopes from "../../queue/envelope.ts"
import * as Queue from "../../queue/queue.ts"
import { CHUNK_BYTES } from "../../tenant/limits.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import * as Replies from "../client/replyCodec.ts"
import { replyIfWaiting } from "../client/replyDelivery.ts"
import { free } from "../storage/idempotencyRecords.ts"
import type { ServerKeys } from "../storage/layout.ts"

/** A message that became a dead letter. */
export interface NewDeadLetter {
  /** Tells it from every other message of its server. */
  readonly id: string
  readonly message: Uint8Array
  readonly attempts: number
  readonly cause: string
}

/** Keeps the message of a lock that is being acquired. */
export const storeLockedMessage = (tx: Attempt, keys: ServerKeys, token: Uint8Array, message: Uint8Array): void => {
  const prefix = keys.lockMessage(token)
  for (let i = 0; i * CHUNK_BYTES < message.length; i++) {
    tx.set(Tuple.pack([i], prefix), message.subarray(i * CHUNK_BYTES, (i + 1) * CHUNK_BYTES))
  }
}

/** Forgets the message of a lock that has been handled. */
export const clearLockedMessage = (tx: Attempt, keys: ServerKeys, token: Uint8Array): void => {
  const { begin, end } = Tuple.range([], keys.lockMessage(token))
  tx.clearRange(begin, end)
}

/** How the message of a lock is put back. */
export interface RequeueOptions {
  /** The attempts that it has behind it then. */
  readonly attempts: number
  /** At so many it becomes a dead letter; `Infinity` where it is put back in any case. */
  readonly threshold: number
  /** What a dead letter says. */
  readonly cause: string
}

/** Why a message is put back whose lock was broken. */
export const LOCK_BROKEN_CAUSE = "its lock was broken before its handler ended"

/** Puts the message of a lock back at the end of the queue, or among the dead letters when its attempts reach the threshold. */
export const requeue = (
  tx: Attempt,
  keys: ServerKeys,
  token: Uint8Array,
  { attempts, cause, threshold }: RequeueOptions
): Effect.Effect<NewDeadLetter | undefined> => {
  const { begin, end } = Tuple.range([], keys.lockMessage(token))
  return Effect.flatMap(tx.getRange(begin, end), (rows) => {
    if (rows.length === 0) return Effect.undefined
    tx.clearRange(begin, end)
    const message = Bytes.concatAll(rows.map((row) => row.value))
    if (attempts < threshold) {
      Queue.push(tx, keys, message, attempts)
      // it was counted as taken when it was locked
      keys.notify(tx)
      return Effect.undefined
    }
    const id = Result.getOrUndefined(Envelopes.decode(message))?.id ?? Buffer.from(token).toString("hex")
    const deadLetter = { id, message, attempts, cause: sanitizeText(cause) }
    return Effect.as(writeDeadLetter(tx, keys, deadLetter), deadLetter)
  })
}

/** Writes a dead letter, answers the call that waits for the message, and leaves its key free. */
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
    : Effect.andThen(delivered, free(tx, keys, { key, messageId: deadLetter.id, tag, reply }))
}
