/**
 * Stores a message outside the queue while its locked handler runs, and ends a lock whose handler cannot finish.
 *
 * The commit that acquires the lock also dequeues the message. If the process then died, the message would be lost. That
 * commit therefore stores it under the lock's token, where the transaction that breaks the lock finds and requeues it.
 * Until it is handled, a message is in exactly one place: the queue, a lock, or the dead letters.
 */
import * as Effect from "effect/Effect"
import { describeProblem, type ErrorText } from "../../../queue/itemHeader.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../../store/transaction/chunks.ts"
import { signalKey } from "../../../store/watches/watch.ts"
import { scheduleMarkerExpiry } from "../../storage/agenda/markerExpiry.ts"
import type { ServerHeader, ServerLock } from "../../storage/header.ts"
import type { ServerKeys } from "../../storage/layout.ts"
import { writeHeader } from "../../storage/stateWrite.ts"
import { type NewDeadLetter, requeueOrDeadLetter } from "../deadLetters/requeue.ts"

/**
 * Returns whether the lock's message is stored, and can therefore be requeued. An out-of-band message (priority or info)
 * is never stored or retried, so its lock has no count of `attempts`.
 */
export const hasStoredMessage = (lock: ServerLock): lock is ServerLock & { readonly attempts: number } =>
  lock.attempts !== undefined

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
  const lock = header.lock!
  const { kind, millis, token } = lock
  clearLock(tx, keys, header)
  if (!hasStoredMessage(lock)) {
    // A priority call is not stored, so no later handling clears its waiting marker, and its process may have crashed.
    return kind === "call" ? Effect.as(scheduleMarkerExpiry(tx, keys, millis), undefined) : Effect.undefined
  }
  return Effect.flatMap(Chunks.read(tx, keys.lockMessage(token)), (stored) => {
    if (stored === undefined) return Effect.undefined
    clearLockedMessage(tx, keys, token)
    return requeueOrDeadLetter(tx, keys, { message: stored.bytes, token, attempts: lock.attempts }, threshold, error)
  })
}

/** The error recorded for a message whose lock was broken. */
export const LOCK_BROKEN_CAUSE = describeProblem("the lock was broken before the locked handler finished")
