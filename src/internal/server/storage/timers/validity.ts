/**
 * Decides whether the queued message of a timer is still valid. Suppose that a timeout fires, and an earlier message in
 * the queue then cancels the timer. The timeout's message must not be handled.
 *
 * Each time a timer is set, it gets a unique generation, which its messages carry. A message is valid while the record
 * of the timer's id still has that generation. The server's agenda stores these records (`storage/agenda/agenda.ts`).
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import type { Envelope } from "../../../queue/envelope.ts"
import type { QueueTimers } from "../../../queue/layout.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { clearUnusedAgenda, openAgenda } from "../agenda/access.ts"
import type { AgendaKeys } from "../agenda/agenda.ts"
import { TimerIds } from "./storage.ts"

/**
 * Returns whether a timer's message is still valid, which means that the timer has not been set again or cancelled
 * since it fired. Deletes the id record if the timer has fired for the last time.
 */
export const acceptTimerMessage = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: AgendaKeys,
  { generation, id, isDetached }: NonNullable<Envelope["timer"]>
): Effect.fn.Return<boolean> {
  // The message passed this check earlier, then acquired the lock and was requeued. It stays valid.
  if (isDetached) return true
  if (keys.wasSplit) yield* tx.prefetch(() => [keys.agenda, TimerIds.of(keys).pack([id])])
  const agenda = yield* openAgenda(tx, keys)
  const record = yield* agenda.findTimer(id)
  if (record === undefined || !Tuple.equalsBytes(record.generation, generation)) return false
  if (record.position === undefined) agenda.removeTimer(id, record)
  return true
})

export const makeQueueTimers = (keys: AgendaKeys): QueueTimers => ({
  release: (tx, timer) => acceptTimerMessage(tx, keys, timer),
  mayHaveFired: Effect.fnUntraced(function*(tx) {
    const agenda = yield* openAgenda(tx, keys)
    if (!agenda.isSplit) return agenda.row.fired.length > 0
    if (yield* TimerIds.of(keys).has(tx, [], "snapshot")) return true
    tx.addReadConflict(TimerIds.of(keys).bounds())
    return false
  }),
  afterRelease: (tx) => clearUnusedAgenda(tx, keys)
})
