/**
 * The transaction that fires due alarms. An alarm is the stored entry that tells the hosts when a server's next timer is due.
 * Firing it enqueues the messages of the due timers, without loading the state.
 * Each alarm is read with a read conflict, so only one host fires it.
 *
 * If work remains, `agenda.fireAlarm()` marks the server as ready, so that its next turn does the rest.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { type IndexKeys } from "../../queue/readyIndex.ts"
import { lookAheadOnMiss } from "../../store/transaction/reads/lookAhead.ts"
import { CurrentAttempt } from "../../store/transaction/service.ts"
import type { Behaviour } from "../definition/model.ts"
import { openAgenda } from "../storage/agenda/access.ts"
import { alarmKey, Alarms } from "../storage/alarmIndex.ts"
import * as Header from "../storage/header.ts"
import { ServerKeys } from "../storage/layout.ts"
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
  // `fireEach` handles one server after another. A look-ahead fetches the reads of all of them together.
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
    const agenda = yield* openAgenda(tx, keys)
    // Every call writes the header. A snapshot read suffices, because deleting a server also deletes its timers.
    const headerBytes = yield* tx.get(keys.header, "snapshot")
    const isReadable = headerBytes === undefined || Result.isSuccess(Header.decode(headerBytes))
    if (!isReadable || bytes > MAX_FIRED_BYTES) {
      agenda.fireAlarm()
      continue
    }
    const fired = yield* fireDueTimers({ definition, keys, name: definition.name }, tx)
    bytes += fired.bytes
    const hasMoreWork = fired.dueMillis <= tx.timeMillis
    // The alarm has not moved if the clock was set back.
    const lacksEntry = agenda.alarmMillis !== undefined && !tx.hasSet(alarmKey(keys.ref, agenda.alarmMillis))
    if (hasMoreWork || lacksEntry) agenda.fireAlarm()
  }
})
