/**
 * Decides whether the queued message of a timer is still valid. Suppose that a timeout fires, and an earlier message in
 * the queue then cancels the timer. The timeout's message must not be handled.
 *
 * Each time a timer is set, it gets a unique _generation_, which its messages carry. A message is valid while the
 * stored timer still has that generation. A timer that has fired for the last time therefore stays stored until its
 * message is handled or deleted.
 *
 * A server's timers are stored in its _agenda_ (`storage/agenda/agenda.ts`). That is one row, unless it is _split_:
 * each timer then has a row in `TimerIds`.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import type { Envelope } from "../../../queue/envelope.ts"
import type { QueueTimers } from "../../../queue/layout.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { clearUnusedAgenda, openAgenda } from "./access.ts"
import type { AgendaKeys } from "./agenda.ts"
import { TimerIds } from "./timerRows.ts"

/**
 * Returns whether a timer's message is still valid, which means that the timer has not been set again or cancelled
 * since it fired. Deletes the stored timer if it has fired for the last time.
 */
export const acceptTimerMessage = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: AgendaKeys,
  { generation, id, isDetached }: NonNullable<Envelope["timer"]>
): Effect.fn.Return<boolean> {
  // A detached message has passed this check before. It then took the server's lock and was requeued.
  if (isDetached) return true
  if (keys.wasSplit) yield* tx.prefetch(() => [keys.agenda, TimerIds.of(keys).pack([id])])
  const agenda = yield* openAgenda(tx, keys)
  const record = yield* agenda.findTimer(id)
  if (record === undefined || !Tuple.equalsBytes(record.generation, generation)) return false
  const firesAgain = record.position !== undefined
  if (!firesAgain) agenda.removeTimer(id, record)
  return true
})

/**
 * Returns what the queue calls when it deletes messages without handling them. Without it, a timer whose last message
 * is deleted would stay stored.
 */
export const makeQueueTimers = (keys: AgendaKeys): QueueTimers => ({
  // Only the deletion of the timer matters here, and not whether its message was valid.
  release: (tx, timer) => acceptTimerMessage(tx, keys, timer),
  // If no timer can be waiting for its message, the queue need not look for the messages of timers.
  mayHaveFired: Effect.fnUntraced(function*(tx) {
    const agenda = yield* openAgenda(tx, keys)
    if (!agenda.isSplit) return agenda.row.fired.length > 0
    if (yield* TimerIds.of(keys).has(tx, [], "snapshot")) return true
    tx.addReadConflict(TimerIds.of(keys).bounds())
    return false
  }),
  afterRelease: (tx) => clearUnusedAgenda(tx, keys)
})
