/**
 * Decides when a batch fires its server's due timers and deletes a started server's expired idempotency records, and how
 * long an idle consumer may sleep. The check costs reads, so a busy consumer does not make it in every batch.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { capSleep } from "../../../base/time/clock.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { exemptFromComparison } from "../../../store/transaction/strictMode.ts"
import { openAgenda } from "../../storage/agenda/access.ts"
import { notifyExpiry } from "../../storage/agenda/expiry.ts"
import type { ServerHeader } from "../../storage/header.ts"
import { sweep, type SweepResult } from "../../storage/idempotency/records.ts"
import { fireDueTimers } from "../../storage/timers/fire.ts"
import { type ConsumerState, millisUntilNextTimer } from "../consumer/consumerState.ts"
import type { DecodedEnvelope } from "../consumer/undecodable.ts"
import type { ServerInstance } from "../instance/instance.ts"
import { readAlarmMillis } from "./readyMarker.ts"

/** Interval at which a busy consumer checks for timers that other transactions have set. */
const TIMER_CHECK_INTERVAL_MILLIS = 1_000

/** Interval at which an idle consumer checks for idempotency records that other transactions have completed. */
const EXPIRY_CHECK_INTERVAL_MILLIS = 60 * 60_000

/** Interval at which an idle consumer checks whether the sweeper has deleted a backlog of expired records. */
const BACKLOG_CHECK_INTERVAL_MILLIS = 60_000

/** Returns whether a known timer is due, or enough time has passed that an earlier timer may have been set. */
export const shouldCheckTimers = ({ hasFiredTimers, timers }: ConsumerState, nowMillis: number): boolean => {
  // Messages go first after a batch that fired timers, so that timers cannot starve them.
  if (hasFiredTimers) return false
  return nowMillis >= timers.dueMillis || Math.abs(nowMillis - timers.checkedMillis) >= TIMER_CHECK_INTERVAL_MILLIS
}

/**
 * Fires the due timers and deletes expired idempotency records. Returns whether any timer was due. `isBusy` means that
 * the batch has messages to handle.
 */
export const checkTimers = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  header: ServerHeader | undefined,
  isBusy: boolean
): Effect.Effect<boolean> => {
  if (!server.runsOnHostOrGuest) return fireTimers(server, tx, consumer, header, isBusy)
  // A hosted server's alarm is the time at which its first timer is due. It was read with the queue.
  return Effect.flatMapEager(readAlarmMillis(server, tx), (alarmMillis) => {
    const canPostpone = isBusy && alarmMillis > tx.timeMillis
    if (alarmMillis !== Infinity && !canPostpone) return fireTimers(server, tx, consumer, header, isBusy)
    consumer.timers = { dueMillis: Infinity, checkedMillis: tx.timeMillis }
    return Effect.succeed(false)
  })
}

const fireTimers = Effect.fnUntraced(function*(
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  header: ServerHeader | undefined,
  isBusy: boolean
) {
  const { dueMillis, processedCount } = yield* fireDueTimers(server, tx, consumer)
  const sweeps = header?.hasIdempotencyRecords === true && !server.definition.hosted
  const swept = sweeps ? yield* expireRecords(server, tx, isBusy) : { sweptCount: 0, dueMillis: Infinity }
  const hasProcessed = processedCount + swept.sweptCount > 0
  consumer.timers = { dueMillis: hasProcessed ? 0 : dueMillis, checkedMillis: tx.timeMillis }
  server.nextExpiryMillis = swept.dueMillis
  // Strict mode runs the body twice and compares the writes, but this run has changed what the consumer remembers.
  if (tx.hasWrites) exemptFromComparison(tx)
  return hasProcessed
})

/**
 * Deletes expired records of a started server. An idle consumer leaves a backlog of them to the definition's sweeper,
 * which yields to other work. A busy one would conflict with the sweeper, and continues between its messages.
 */
const expireRecords = Effect.fnUntraced(function*(
  { definition, keys, tenant }: ServerInstance,
  tx: Attempt,
  isBusy: boolean
): Effect.fn.Return<SweepResult> {
  const agenda = yield* openAgenda(tx, keys)
  const isLeftToSweeper = !isBusy && (agenda.row.expiryMillis ?? Infinity) <= tx.timeMillis
  if (isLeftToSweeper) return { sweptCount: 0, dueMillis: tx.timeMillis + BACKLOG_CHECK_INTERVAL_MILLIS }
  const swept = yield* sweep(tx, keys)
  if (!isBusy && swept.dueMillis <= tx.timeMillis) {
    agenda.ensureExpiryDueBy(tx.timeMillis)
    tx.onCommit.push(() => notifyExpiry(tenant, definition.name))
  }
  return swept
})

/** Returns the time until an idle consumer must run `checkTimers` again. */
export const millisUntilNextCheck = (
  server: ServerInstance,
  consumer: ConsumerState,
  header: ServerHeader | undefined,
  nowMillis: number
): number =>
  Math.min(millisUntilNextTimer(server, consumer, nowMillis), millisUntilNextExpiry(server, header, nowMillis))

/**
 * Returns the time until the next check for expired idempotency records. The wait is capped, because other transactions
 * can complete records whose expiry this consumer does not know. A late check only delays their deletion.
 */
const millisUntilNextExpiry = (
  { context, nextExpiryMillis }: ServerInstance,
  header: ServerHeader | undefined,
  nowMillis: number
): number => {
  if (nextExpiryMillis === Infinity && header?.hasIdempotencyRecords !== true) return Infinity
  const millis = Math.max(1, nextExpiryMillis - nowMillis)
  return capSleep(Context.get(context, Clock.Clock), millis, EXPIRY_CHECK_INTERVAL_MILLIS)
}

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
