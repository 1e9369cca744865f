/**
 * Wraps each read of a transaction attempt that has to wait for the store, for three purposes:
 *
 * - It counts the reads in flight. A server's handler may wait only for the store, so one that waits while the count is
 *   zero is doing something forbidden, such as sleeping.
 * - It keeps a read's failure in the attempt, so that the body cannot catch the failure and commit anyway.
 * - It resumes the application's code only in a time slice, because the reads of hundreds of handlers can end together.
 */
import type * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import { deriveRead, isResolved } from "../../../base/runtime/eager.ts"
import type { AttemptSlices } from "../../../base/scheduling/scheduler.ts"
import { abortBody } from "../failures/failures.ts"

export interface ReadingAttempt {
  failure: BackendError | undefined
  /** Number of reads, including those that the cache has answered. */
  readCount: number
  /** Number of store reads in flight. A body may suspend while this is above zero. */
  pendingReads: number
  /** Called whenever an in-flight read completes. */
  readListeners: Set<() => void> | undefined
  /** Keeps the body within the time slices, if it can run the application's code. */
  timeSlices: AttemptSlices | undefined
  /**
   * Called when a read misses the cache. It may return a prefetch (`reads/lookAhead.ts`), for which the read waits
   * first.
   */
  onMiss: (() => Effect.Effect<unknown> | undefined) | undefined
}

/**
 * `lookUp` answers from the cache or reads the store. After a prefetch it is called again, as the cache may be filled.
 */
export const readThroughCache = <A>(
  tx: ReadingAttempt,
  lookUp: () => Effect.Effect<A, BackendError>
): Effect.Effect<A> => {
  tx.readCount++
  const read = lookUp()
  if (isResolved(read) || tx.onMiss === undefined) return trackRead(tx, read)
  const afterMiss = Effect.suspend(() => {
    const wait = tx.onMiss!()
    return wait === undefined ? read : Effect.flatMap(wait, lookUp)
  })
  return trackRead(tx, afterMiss)
}

/** Counts `read` while it is in flight. If it fails, records the error and aborts the body. */
export const trackRead = <A>(tx: ReadingAttempt, read: Effect.Effect<A, BackendError>): Effect.Effect<A> => {
  if (isResolved(read)) return read
  const tracked = Effect.suspend(() => {
    tx.pendingReads++
    return Effect.matchCauseEffect(read, {
      onSuccess: (value) => {
        // The read stays in flight during this wait, which is not the handler's fault.
        const wait = tx.timeSlices?.waitToResume()
        if (wait !== undefined) return Effect.as(Effect.onExitPrimitive(wait, () => endRead(tx)), value)
        endRead(tx)
        return Effect.succeed(value)
      },
      onFailure: (cause) => {
        endRead(tx)
        const error = cause.reasons.find((reason) => reason._tag === "Fail")?.error
        if (error === undefined) return Effect.failCause(cause as Cause.Cause<never>)
        tx.failure ??= error
        return abortBody(tx)
      }
    })
  })
  // `allReads` can then still start the read without a fiber.
  return deriveRead(read, tracked)
}

const endRead = (tx: ReadingAttempt): undefined => {
  tx.pendingReads--
  tx.readListeners?.forEach((listener) => listener())
}
