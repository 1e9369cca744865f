/**
 * Enqueues the messages of hosted servers' due timers. Such a server is usually not in memory, so nothing of its own
 * could notice a timer. Instead, it has an _alarm_: an entry in an index, by which hosts find the servers with due
 * timers. One transaction handles many alarms, and loads no state. It reads each with a read conflict, so only one host
 * handles it.
 *
 * Whatever this transaction cannot do is left to the server itself, which a host then loads and runs.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { type IndexKeys } from "../../queue/readyIndex.ts"
import { CurrentAttempt } from "../../store/transaction/attempt/service.ts"
import { lookAheadOnMiss } from "../../store/transaction/reads/lookAhead.ts"
import type { Behaviour } from "../definition/model/model.ts"
import { openAgenda } from "../storage/agenda/access.ts"
import { ServerKeys } from "../storage/layout/layout.ts"
import { alarmKey, Alarms } from "../storage/rows/alarmIndex.ts"
import * as Header from "../storage/rows/header.ts"
import { fireDueTimers } from "../storage/timers/fire.ts"

/** Number of bytes after which a transaction stops firing timers and only marks the remaining servers ready. */
const MAX_FIRED_BYTES = 500_000

/** Fires the timers of the given alarms, as many as fit in one transaction, and marks the remaining servers ready. */
export const fireDueAlarms = Effect.fnUntraced(function*(
  definition: Behaviour["definition"],
  indexes: IndexKeys,
  alarmKeys: ReadonlyArray<Uint8Array>
): Effect.fn.Return<void, never, Transaction> {
  const tx = yield* CurrentAttempt
  const candidates = alarmKeys.map((entryKey) => {
    const tuid = Alarms.of(indexes).unpack(entryKey)?.[2]
    return { entryKey, keys: tuid && new ServerKeys(tx.prefix, tuid, definition) }
  })
  const [entries] = yield* allReads([
    allReads(alarmKeys.map((entryKey) => tx.get(entryKey))),
    tx.prefetch(() => candidates.flatMap(({ keys }) => keys ? [keys.header, keys.agenda, keys.backoff] : []))
  ])
  // A missing alarm was moved, or another host has fired it.
  const alarms = candidates.filter((_, index) => entries[index] !== undefined)
  // `fireEach` would need round trips for each server. A look-ahead is a dry run of it, which finds the keys that it
  // reads, and fetches them together.
  if (alarms.length > 1) lookAheadOnMiss(tx, indexes, () => () => fireEach(definition, alarms))
  yield* fireEach(definition, alarms)
})

const fireEach = Effect.fnUntraced(function*(
  definition: Behaviour["definition"],
  alarms: ReadonlyArray<{ readonly entryKey: Uint8Array; readonly keys: ServerKeys | undefined }>
) {
  const tx = yield* CurrentAttempt
  let bytes = 0
  for (const { keys, entryKey } of alarms) {
    tx.clear(entryKey)
    if (keys === undefined) continue
    // The agenda holds the server's timers and the time of its alarm.
    const agenda = yield* openAgenda(tx, keys)
    // This marks the server as ready, and records that it must check its timers.
    const leaveToServer = () => agenda.fireAlarm()
    // A read conflict on the header would make this conflict with the server's calls. None is needed, because deleting
    // a server also deletes its timers.
    const headerBytes = yield* tx.get(keys.header, "snapshot")
    const isReadable = headerBytes === undefined || Result.isSuccess(Header.decode(headerBytes))
    if (!isReadable || bytes > MAX_FIRED_BYTES) {
      leaveToServer()
      continue
    }
    const fired = yield* fireDueTimers({ definition, keys, name: definition.name }, tx)
    bytes += fired.bytes
    const hasMoreWork = fired.dueMillis <= tx.timeMillis
    // The alarm's entry was cleared above, and is written again only if its time has changed. If the clock was set
    // back, it may not have, and no host would find the server again.
    const isMissingFromIndex = agenda.alarmMillis !== undefined && !tx.hasSet(alarmKey(keys.ref, agenda.alarmMillis))
    if (hasMoreWork || isMissingFromIndex) leaveToServer()
  }
})
