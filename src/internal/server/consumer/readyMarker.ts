/** Clears the ready marker of a hosted server in the batch that empties its queue. */
import * as Effect from "effect/Effect"
import * as Bytes from "../../encoding/bytes.ts"
import type * as Queue from "../../queue/queue.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import type { ServerInstance } from "../dispatch/instance.ts"
import { decodeAlarm } from "../storage/alarmIndex.ts"
import { clearReady } from "../storage/readyIndex.ts"
import type { ConsumerState } from "./consumerState.ts"

/**
 * Clears the ready marker and the queue counters of a hosted server that has no messages after `last`. A concurrent
 * enqueue makes the transaction conflict. Returns whether the server is left without a marker.
 */
export const tryClearReadyMarker = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  last: Queue.Item | undefined
): Effect.Effect<boolean> => {
  if (!server.isHosted || !consumer.mayClearMarker) return Effect.succeed(false)
  const { keys } = server
  const queueRange = keys.allItems
  tx.addReadConflict({
    begin: last === undefined ? queueRange.begin : Bytes.keyAfter(last.keys.at(-1)!),
    end: queueRange.end
  })
  // While the alarm is due, the ready marker must stay, so that a later turn fires the timers. A concurrent change of
  // the alarm conflicts with this read.
  const readIsAlarmDue = Effect.map(tx.get(keys.alarm), (bytes) => (decodeAlarm(bytes) ?? Infinity) <= tx.timeMillis)
  return Effect.flatMap(
    readIsAlarmDue,
    (isAlarmDue) =>
      isAlarmDue ? Effect.succeed(false) : Effect.map(clearReady(tx, keys.ref), (isCleared) => {
        if (isCleared) {
          tx.clear(keys.push)
          tx.clear(keys.pop)
        }
        return isCleared
      })
  )
}
