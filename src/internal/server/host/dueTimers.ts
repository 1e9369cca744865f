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
import { type IndexKeys, tuidOfKey, wakeUp } from "../storage/readyIndex.ts"
import { fire } from "../timers/fire.ts"

/** Bytes of timers' messages that the transaction which finds them due sends itself. */
const DUE_LIMIT_BYTES = 500_000

/**
 * Sends the timers that wake-ups are due for, as many as fit a transaction; the other servers get an entry. The keys are in
 * order, and not none.
 */
export const sendDueTimers = Effect.fnUntraced(function*(
  definition: Behaviour["definition"],
  indexes: IndexKeys,
  rows: ReadonlyArray<Uint8Array>
): Effect.fn.Return<void, never, Transaction> {
  const tx = yield* CurrentAttempt
  // one read tells which of them other hosts have left
  const range = { limit: 2 * rows.length, snapshot: true }
  const found = yield* tx.getRange(rows[0]!, Bytes.next(rows.at(-1)!), range)
  const left = new Set(found.map(({ key }) => Bytes.toText(key)))
  const known = rows.filter((row) => left.has(Bytes.toText(row))).map((row) => {
    tx.addReadConflict(Bytes.single(row))
    const tuid = tuidOfKey(row, indexes.wakes, 1)
    return { row, keys: tuid && new ServerKeys(tx.prefix, tuid, definition) }
  })
  yield* tx.prefetch(() => known.flatMap(({ keys }) => keys ? [keys.head, keys.wake] : []))
  let bytes = 0
  for (const { keys, row } of known) {
    if (keys === undefined) {
      tx.clear(row)
      continue
    }
    const head = yield* tx.get(keys.head)
    const isReadable = head === undefined || Result.isSuccess(Header.decode(head))
    if (!isReadable || bytes > DUE_LIMIT_BYTES) wakeUp(tx, keys, row)
    else {
      tx.clear(row)
      const looked = yield* fire({ definition, keys, name: definition.name }, tx, false)
      bytes += looked.bytes
      // the rest of very many, or a clock that was set back: overdue, so that whoever runs it writes the next wake-up
      const dueMillis = Math.min(looked.dueMillis, looked.keysDueMillis)
      if (dueMillis <= tx.timeMillis || looked.done === 0 && dueMillis < Infinity) {
        wakeUp(tx, keys, indexes.wake(dueMillis, keys.tuid))
      }
    }
  }
})
