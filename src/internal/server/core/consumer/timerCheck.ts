/**
 * Decides when a batch of a server's consumer fires the server's due timers, which adds their messages to the queue.
 * Looking for them costs reads, so a busy consumer does not look in every batch. It remembers when the next timer is
 * due, and looks again at that time, or after a second in case another transaction has set an earlier one.
 */
import type * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { exemptFromComparison } from "../../../store/transaction/guards/strictMode.ts"
import { fireDueTimers } from "../../storage/timers/fire.ts"
import type { ServerInstance } from "../instance/instance.ts"
import { readAlarmMillis } from "../instance/readyMarker.ts"
import type { ConsumerState } from "./consumerState.ts"
import type { DecodedEnvelope } from "./undecodable.ts"

/** Interval at which a busy consumer checks for timers that other transactions have set. */
const TIMER_CHECK_INTERVAL_MILLIS = 1_000

/** Returns whether a known timer is due, or enough time has passed that an earlier timer may have been set. */
export const shouldCheckTimers = ({ hasFiredTimers, timers }: ConsumerState, nowMillis: number): boolean => {
  // Messages go first after a batch that fired timers, so that timers cannot starve them.
  if (hasFiredTimers) return false
  return nowMillis >= timers.dueMillis || Math.abs(nowMillis - timers.checkedMillis) >= TIMER_CHECK_INTERVAL_MILLIS
}

/** Fires the due timers, and returns whether there were any. `isBusy` means that the batch has messages to handle. */
export const checkTimers = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  isBusy: boolean
): Effect.Effect<boolean> => {
  if (!server.runsOnHostOrGuest) return fireTimers(server, tx, consumer)
  // A hosted server stores an alarm: the time at which its first timer is due. It was read with the queue, so the
  // timers themselves need no read if there is none, or if none is due and messages are waiting.
  return Effect.flatMapEager(readAlarmMillis(server, tx), (alarmMillis) => {
    const canPostpone = isBusy && alarmMillis > tx.timeMillis
    if (alarmMillis !== Infinity && !canPostpone) return fireTimers(server, tx, consumer)
    consumer.timers = { dueMillis: Infinity, checkedMillis: tx.timeMillis }
    return Effect.succeed(false)
  })
}

const fireTimers = Effect.fnUntraced(function*(server: ServerInstance, tx: Attempt, consumer: ConsumerState) {
  const { dueMillis, processedCount } = yield* fireDueTimers(server, tx, consumer)
  // If timers have fired, a due time of 0 makes the consumer look again at its next opportunity.
  consumer.timers = { dueMillis: processedCount > 0 ? 0 : dueMillis, checkedMillis: tx.timeMillis }
  // Strict mode runs the body twice and compares the writes, but this run has changed what the consumer remembers.
  if (tx.hasWrites) exemptFromComparison(tx)
  return processedCount > 0
})

/** Records for `shouldCheckTimers`, once the batch has committed, whether it fired timers. */
export const recordTimerCheck = (tx: Attempt, consumer: ConsumerState, hasFiredTimers: boolean): void => {
  if (hasFiredTimers === consumer.hasFiredTimers) return
  tx.onCommit.push(() => {
    consumer.hasFiredTimers = hasFiredTimers
  })
}

/**
 * Returns whether a timer's message became due after the batch began. The batch's time is taken before its snapshot, so
 * the handler would see a time before the due time. The message is left to the next batch.
 */
export const isTimerForNextBatch = (tx: Attempt, clock: Clock.Clock, envelope: DecodedEnvelope): boolean => {
  const dueMillis = Result.getOrUndefined(envelope)?.timer?.due
  if (dueMillis === undefined || dueMillis <= tx.timeMillis) return false
  exemptFromComparison(tx)
  // A timer that a faster clock has fired must not block the queue.
  return dueMillis <= clock.currentTimeMillisUnsafe()
}
