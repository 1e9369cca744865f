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
import * as Chunks from "../../../store/transaction/operations/chunks.ts"
import { signalKey } from "../../../store/watches/watch.ts"
import { scheduleWaitingMarkerExpiry } from "../../storage/expiry/waitingMarkerExpiry.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"
import type { ServerHeader, ServerLock } from "../../storage/rows/header.ts"
import { writeHeader } from "../../storage/state/stateWrite.ts"
import { type FailedMessage, judgeFailure, type Thresholds, type Verdict } from "../deadLetters/policy.ts"
import { type NewDeadLetter, requeueOrDeadLetter } from "../deadLetters/requeue.ts"

/**
 * Returns whether the lock's message is stored, and can therefore be requeued. An out-of-band message (priority or info)
 * is never stored or retried, so its lock has no count of `attempts`.
 */
export const hasStoredMessage = (lock: ServerLock): lock is ServerLock & { readonly attempts: number } =>
  lock.attempts !== undefined

/** Describes the message that holds a lock, for `judgeFailure`. */
export const messageOfLock = (lock: ServerLock): FailedMessage =>
  hasStoredMessage(lock) ? { place: "lock", attempts: lock.attempts } : { place: "outOfBand", attempts: 0 }

/** Stores a message under the lock token while its locked handler runs. */
export const storeLockedMessage = (tx: Attempt, keys: ServerKeys, token: Uint8Array, message: Uint8Array): void =>
  Chunks.write(tx, keys.lockedMessageKey(token), message)

/** Deletes the message stored under a lock, after it has been handled. */
export const clearLockedMessage = (tx: Attempt, keys: ServerKeys, token: Uint8Array): void =>
  Chunks.clear(tx, keys.lockedMessageKey(token))

/** Writes the header without its lock, so that the lock's owner can no longer commit. */
export const clearLock = (tx: Attempt, keys: ServerKeys, header: ServerHeader): void => {
  signalKey(tx.keyspace, tx, keys.header)
  writeHeader(tx, keys, { ...header, lock: undefined })
}

/**
 * Ends a lock, and moves its message, if one is stored, to the tail of the queue with `error` as its last error. The
 * `verdict` on a failure can count a delivery attempt, and can dead-letter the message instead.
 */
export const endLock = (
  tx: Attempt,
  keys: ServerKeys,
  header: ServerHeader,
  verdict: Verdict | undefined,
  error: ErrorText | undefined
): Effect.Effect<NewDeadLetter | undefined> => {
  const lock = header.lock!
  const { kind, millis, token } = lock
  clearLock(tx, keys, header)
  if (!hasStoredMessage(lock)) {
    // A priority call is not stored, so no later handling clears its waiting marker, and its process may have crashed.
    return kind === "call" ? Effect.as(scheduleWaitingMarkerExpiry(tx, keys, millis), undefined) : Effect.undefined
  }
  return Effect.flatMap(Chunks.read(tx, keys.lockedMessageKey(token)), (stored) => {
    // Only damage loses the message. If a workflow has sent it, that must not wait for it.
    if (stored === undefined) return Effect.as(keys.openCalls.failStranded(tx), undefined)
    clearLockedMessage(tx, keys, token)
    const next = verdict ?? { attempts: lock.attempts, fate: "retry" }
    return requeueOrDeadLetter(tx, keys, { message: stored.bytes, token }, next, error)
  })
}

const LOCK_BROKEN_CAUSE = describeProblem("the lock was broken before the locked handler finished")

/** Ends a lock whose handler has not finished. If the store `hasStoreFailed`, the message is not at fault. */
export const breakLock = (
  tx: Attempt,
  { keys, options }: { readonly keys: ServerKeys; readonly options: Thresholds },
  header: ServerHeader,
  hasStoreFailed = false
): Effect.Effect<NewDeadLetter | undefined> => {
  const verdict = judgeFailure(options, messageOfLock(header.lock!), { _tag: "LockLost", hasStoreFailed })
  return endLock(tx, keys, header, verdict, verdict.fault === "outside" ? undefined : LOCK_BROKEN_CAUSE)
}
