/**
 * Clears the ready marker of a hosted server in the batch that empties its queue, or in the commit that releases its lock.
 * The marker is the stored key by which hosts find the servers that have work, so it must stay while any is left.
 *
 * Suppose that a batch finds the queue empty, and a sender then enqueues a message and sets the ready marker. If the
 * batch still cleared it, no host would run that message, so the batch must conflict. The same holds for the agenda,
 * the row with the server's timers and its alarm, the time at which it is next due.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import { clearReady } from "../../../queue/readyIndex.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { openAgenda } from "../../storage/agenda/access.ts"
import { decodeAlarm } from "../../storage/agenda/row.ts"
import type { ServerInstance } from "./instance.ts"

/** Returns the time of a hosted server's next timer, or `Infinity`. */
export const readAlarmMillis = ({ keys }: ServerInstance, tx: Attempt): Effect.Effect<number> =>
  Effect.mapEager(tx.get(keys.agenda, "snapshot"), (alarm) => decodeAlarm(alarm) ?? Infinity)

/** Returns whether the server is hosted and its queue is empty. It also fetches what `tryClearReadyMarker` reads. */
export const isHostedAndDrained = (
  { keys, runsOnHostOrGuest }: ServerInstance,
  tx: Attempt
): Effect.Effect<boolean> => {
  if (!runsOnHostOrGuest) return Effect.succeed(false)
  const head = tx.getRange(keys.allItems.begin, keys.allItems.end, { limit: 1, snapshot: true })
  return Effect.mapEager(allReads([head, tx.prefetch(() => [keys.agenda])]), ([rows]) => rows.length === 0)
}

/**
 * Clears the ready marker and the queue counters of a hosted server whose queue the transaction leaves empty. `hadWork`
 * says that it has handled a message. A concurrent enqueue makes the transaction conflict, because it writes the marker.
 * Returns whether the server is left without a marker.
 */
export const tryClearReadyMarker = (server: ServerInstance, tx: Attempt, hadWork: boolean): Effect.Effect<boolean> => {
  // After a conflict the transaction leaves the ready marker, so that a busy producer cannot starve it or its shared
  // commit.
  const hasConflicted = (tx.history?.conflicts ?? 0) > 0
  if (!server.runsOnHostOrGuest || hasConflicted) return Effect.succeed(false)
  const { keys } = server
  const clear = (): boolean => {
    if (!clearReady(tx, keys.ref)) return false
    tx.clear(keys.push)
    tx.clear(keys.pop)
    return true
  }
  // A turn that finds neither messages nor a ready marker writes nothing.
  const clearIfMarked = () => {
    if (hadWork) return Effect.succeed(clear())
    return Effect.mapEager(tx.get(keys.ref.readyKey), (stored) => stored === undefined ? true : clear())
  }
  return Effect.flatMapEager(openAgenda(tx, keys), (agenda) => {
    // While the alarm is due, the ready marker must stay, so that a later turn fires the timers.
    agenda.addReadConflict()
    if ((agenda.alarmMillis ?? Infinity) <= tx.timeMillis) return Effect.succeed(false)
    // An agenda that has outgrown its row may return to it, now that the messages of its timers are handled.
    return Effect.flatMapEager(agenda.packIfUnused(), clearIfMarked)
  })
}
