/** What a batch does when it finds the server locked: it waits for the lock, or breaks it once it has expired. */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type { Attempt } from "../../transaction/attempt.ts"
import { signalKey, watchKey } from "../../transaction/watch.ts"
import type { ServerInstance } from "../dispatch/instance.ts"
import { LOCK_BROKEN_CAUSE, type NewDeadLetter, requeue } from "../recovery/requeue.ts"
import type { ServerHeader, ServerLock } from "../storage/header.ts"
import { writeHeader } from "../storage/state.ts"
import { type BatchResult, type ConsumerState, millisUntilNextTimer } from "./consumerState.ts"

/**
 * Breaks the lock if it has expired. Otherwise returns an `Idle` result, which makes the consumer wait
 * until the lock is released or expires.
 */
export const awaitOrBreakLock = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  header: ServerHeader,
  lock: ServerLock
): Effect.Effect<BatchResult> =>
  Effect.flatMap(Clock.monotonicTimeNanos, (nanos): Effect.Effect<BatchResult> => {
    const remainingMillis = remainingLockMillis(server, consumer, lock, Number(nanos / 1_000_000n), tx.timeMillis)
    if (remainingMillis > 0) {
      // Timers fire even while the server is locked. Setting an earlier timer changes the queue's watch key.
      const extraWatch = watchKey(tx, server.keys.push)
      const dueMillis = Math.min(remainingMillis, millisUntilNextTimer(consumer, tx.timeMillis))
      return Effect.succeed({ _tag: "Idle", watch: watchKey(tx, server.keys.header), extraWatch, dueMillis })
    }
    signalKey(server.tenant, tx, server.keys.header)
    return Effect.map(
      breakLock(server, tx, { ...header, lock: undefined }, lock),
      (deadLetter) => ({ _tag: "Continue", deadLetter })
    )
  })

/** Writes the header, from which the lock has been removed, and requeues the locked message if one is stored. */
const breakLock = (
  server: ServerInstance,
  tx: Attempt,
  header: ServerHeader,
  { attempts, token }: Pick<ServerLock, "token" | "attempts">
): Effect.Effect<NewDeadLetter | undefined> => {
  writeHeader(tx, server.keys, header)
  if (attempts === undefined) return Effect.undefined
  const threshold = server.options.deadLetterThreshold
  return requeue(tx, server.keys, token, { attempts: attempts + 1, threshold, cause: LOCK_BROKEN_CAUSE })
}

/**
 * Returns the time until the lock expires. The `lockTimeout` counts from the lock's stored timestamp or from when this
 * consumer first saw the lock, whichever is earlier. A timestamp from a clock that is ahead therefore cannot prolong
 * the lock.
 */
const remainingLockMillis = (
  server: ServerInstance,
  consumer: ConsumerState,
  lock: ServerLock,
  monotonicMillis: number,
  nowMillis: number
): number => {
  const lockId = `${Buffer.from(lock.token).toString("hex")} ${lock.millis}`
  if (consumer.observedLock?.lock !== lockId) consumer.observedLock = { lock: lockId, millis: monotonicMillis }
  const { lockTimeoutMillis } = server.options
  return Math.min(
    lock.millis + lockTimeoutMillis - nowMillis,
    consumer.observedLock.millis + lockTimeoutMillis - monotonicMillis
  )
}
