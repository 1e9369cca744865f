/**
 * What a host does for wake-ups that are due: it sends the messages of the timers that they stand for, and takes away what is
 * over. A wake-up is read for conflict: of two hosts one does it.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { Behaviour } from "../definition/model.ts"
import * as Header from "../storage/header.ts"
import { ServerKeys } from "../storage/layout.ts"
import { fireAlarm } from "../storage/alarmIndex.ts"
import { type IndexKeys, decodeIndexTuid } from "../storage/readyIndex.ts"
import { fire } from "../timers/fire.ts"

/** Bytes of timers' messages that the transaction which finds them due sends itself. */
const MAX_FIRED_BYTES = 500_000

/**
 * Sends the timers that wake-ups are due for, as many as fit a transaction; the other servers get an entry. The keys are in
 * order, and not none.
 */
export const fireDueAlarms = Effect.fnUntraced(function*(
  definition: Behaviour["definition"],
  indexes: IndexKeys,
  alarmKeys: ReadonlyArray<Uint8Array>
): Effect.fn.Return<void, never, Transaction> {
  const tx = yield* CurrentAttempt
  // one read tells which of them other hosts have left
  const readOptions = { limit: 2 * alarmKeys.length, snapshot: true }
  const rows = yield* tx.getRange(alarmKeys[0]!, Bytes.next(alarmKeys.at(-1)!), readOptions)
  const remainingKeys = new Set(rows.map(({ key }) => Bytes.toText(key)))
  const alarms = alarmKeys.filter((alarmKey) => remainingKeys.has(Bytes.toText(alarmKey))).map((alarmKey) => {
    tx.addReadConflict(Bytes.single(alarmKey))
    const tuid = decodeIndexTuid(alarmKey, indexes.alarms, 1)
    return { alarmKey, keys: tuid && new ServerKeys(tx.prefix, tuid, definition) }
  })
  yield* tx.prefetch(() => alarms.flatMap(({ keys }) => keys ? [keys.header, keys.alarm] : []))
  let bytes = 0
  for (const { keys, alarmKey } of alarms) {
    if (keys === undefined) {
      tx.clear(alarmKey)
      continue
    }
    const headerBytes = yield* tx.get(keys.header)
    const isReadable = headerBytes === undefined || Result.isSuccess(Header.decode(headerBytes))
    if (!isReadable || bytes > MAX_FIRED_BYTES) fireAlarm(tx, keys, alarmKey)
    else {
      tx.clear(alarmKey)
      const fired = yield* fire({ definition, keys, name: definition.name }, tx, false)
      bytes += fired.bytes
      // the rest of very many, or a clock that was set back: overdue, so that whoever runs it writes the next wake-up
      const dueMillis = Math.min(fired.dueMillis, fired.keysDueMillis)
      if (dueMillis <= tx.timeMillis || fired.done === 0 && dueMillis < Infinity) {
        fireAlarm(tx, keys, indexes.alarmKey(dueMillis, keys.tuid))
      }
    }
  }
})
