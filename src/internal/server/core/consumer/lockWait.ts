/**
 * What a batch does when it finds the server locked. The process that runs the locked handler may have died, so the
 * consumer waits for the lock only until it expires (`core/locks/lockExpiry.ts`).
 */
import * as Effect from "effect/Effect"
import { ChangeTimer, monotonicTimeMillis } from "../../../base/time/clock.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { exemptFromComparison } from "../../../store/transaction/guards/strictMode.ts"
import type { ServerHeader, ServerLock } from "../../storage/rows/header.ts"
import type { ServerInstance } from "../instance/instance.ts"
import { remainingLockMillis } from "../locks/lockExpiry.ts"
import { breakLock } from "../pipeline/lockedMessage.ts"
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
  Effect.flatMap(monotonicTimeMillis, (now): Effect.Effect<BatchResult> => {
    // Strict mode runs the body twice and compares the writes, but the lock can expire between the runs.
    exemptFromComparison(tx)
    consumer.lockTimer ??= new ChangeTimer()
    const remainingMillis = remainingLockMillis(server, consumer.lockTimer, lock, now, tx.timeMillis)
    if (remainingMillis > 0) {
      // Timers fire even while the server is locked. Setting an earlier timer changes the queue's watch key.
      consumer.watchLoop?.watch(tx, server.keys.push)
      consumer.watchLoop?.watch(tx, server.keys.header)
      const dueMillis = Math.min(remainingMillis, millisUntilNextTimer(server, consumer, tx.timeMillis))
      return Effect.succeed({ _tag: "Idle", dueMillis })
    }
    const ended = breakLock(tx, server, header, consumer.hasStoreFailed)
    return Effect.map(ended, (deadLetter) => ({ _tag: "Continue", deadLetter }))
  })
