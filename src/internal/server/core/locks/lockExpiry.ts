/**
 * Lock expiry. A batch that finds the server locked waits for the lock, or breaks it once it has expired. The owner of
 * a lock also breaks it, because the owner may be the only process that runs the server.
 *
 * Without expiry, a process that dies in a locked handler would block the server's queue forever. Breaking a lock
 * removes its token from the server's header, so that its handler can no longer commit, and requeues or dead-letters
 * its message.
 *
 * A lock can also be left without a handler while its owner lives: a failover loses the commit that released it, or a
 * commit with an unknown result has acquired it. The owner breaks such a lock at once, because it alone knows that no
 * locked section (the code between acquisition and release) is running.
 */
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import { equalsBytes } from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { sharedValue } from "../../../base/platform/acrossCopies.ts"
import { withFinalizer } from "../../../base/runtime/withFinalizer.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import { type ChangeTimer, monotonicTimeMillis } from "../../../base/time/clock.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { transact } from "../../../store/transaction/retries/retryLoop.ts"
import { holdsLock, type ServerLock, tryDecode } from "../../storage/rows/header.ts"
import { reportDeadLetter } from "../deadLetters/attempts.ts"
import type { ServerInstance } from "../instance/instance.ts"
import { breakLock } from "../pipeline/lockedMessage.ts"
import type { AcquiredLock } from "../pipeline/model.ts"

/** The tokens of the locks whose sections are running in this process. */
const runningSections = sharedValue("runningSections", () => new Set<string>())

/** Runs a part of a locked section. */
export const inSection = <A, E>({ lock }: AcquiredLock, effect: Effect.Effect<A, E>): Effect.Effect<A, E> =>
  withFinalizer((setFinalizer) => {
    const token = Bytes.toLatin1(lock.token)
    runningSections.add(token)
    setFinalizer(() => {
      runningSections.delete(token)
    })
    return effect
  })

/** The lock whose locked handler each server instance is running. */
const ownLocks = new WeakMap<ServerInstance, ServerLock>()

/**
 * Completes when a lock that this instance holds expires. Until then, the instance's consumer does not break the lock,
 * so that the locked handler is interrupted before its message is handled again.
 */
export const awaitOwnExpiry = (server: ServerInstance, { expiryMillis, lock }: AcquiredLock): Effect.Effect<void> =>
  withFinalizer((setFinalizer) => {
    ownLocks.set(server, lock)
    setFinalizer(() => {
      if (ownLocks.get(server) === lock) ownLocks.delete(server)
    })
    return Effect.flatMap(monotonicTimeMillis, (now) => Effect.sleep(Math.max(0, expiryMillis - now)))
  })

/** Breaks a lock that this process acquired, unless the lock has already ended. */
export const breakOwnLock = (server: ServerInstance, lock: ServerLock): Effect.Effect<void> => {
  const body = withAttempt((tx) =>
    Effect.flatMap(tx.get(server.keys.header), (bytes) => {
      const header = tryDecode(bytes)
      if (!holdsLock(header, lock)) return Effect.undefined
      // Wakes the consumers or hosts that wait for the lock.
      server.keys.notify(tx)
      return breakLock(tx, server, header)
    })
  )
  return Effect.matchEffect(transact(server.tenant, body), {
    onSuccess: (deadLetter) => reportDeadLetter(server, deadLetter),
    onFailure: (error) => logWarning(`${server.name}: could not break the expired lock of "${lock.tag}"`, error)
  })
}

/**
 * Runs the work that precedes a locked section to its end, and breaks the lock if it expires meanwhile. Returns whether
 * the work ended in time.
 */
export const runWhileLocked = (
  server: ServerInstance,
  acquired: AcquiredLock,
  work: Effect.Effect<void>
): Effect.Effect<boolean> =>
  Effect.flatMap(Effect.forkChild(inSection(acquired, work), { startImmediately: true }), (fiber) => {
    const ended = Effect.as(Fiber.join(fiber), true)
    const expired = Effect.as(awaitOwnExpiry(server, acquired), false)
    return Effect.tap(Effect.raceFirst(ended, expired), (isInTime) => {
      if (isInTime) return Effect.void
      return Effect.andThen(breakOwnLock(server, acquired.lock), Fiber.join(fiber))
    })
  })

/**
 * Returns the time until the lock expires. The `lockTimeout` counts from the lock's stored timestamp or from when a
 * consumer's `lockTimer` first saw the lock, whichever is earlier. A timestamp from a clock that is ahead therefore
 * cannot prolong the lock.
 */
export const remainingLockMillis = (
  server: ServerInstance,
  lockTimer: ChangeTimer,
  lock: ServerLock,
  monotonicMillis: number,
  nowMillis: number
): number => {
  const lockId = Bytes.toLatin1(lock.token)
  // The lock is uncertain if this process wrote it before a failover, or in a commit with an unknown result.
  if (server.tenant.recovery.isUncertain(lock.token) && !runningSections.has(lockId)) return 0
  const seenMillis = lockTimer.unchangedSince(lockId, monotonicMillis)
  const { lockTimeoutMillis } = server.options
  const ownLock = ownLocks.get(server)
  if (ownLock !== undefined && equalsBytes(ownLock.token, lock.token)) return lockTimeoutMillis
  return Math.min(
    lock.millis + lockTimeoutMillis - nowMillis,
    seenMillis + lockTimeoutMillis - monotonicMillis
  )
}
