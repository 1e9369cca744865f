/**
 * The part of `Admin.tenants.check` for a server's timers. A few timers share one row, the *agenda*. Once the agenda is
 * *split*, each timer has a row sorted by due time, and an *id record* through which it is found by id. Both must have
 * the same *generation*, which is new each time the timer is set, or the timer's message would count as outdated.
 */
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { TimerCount, TimerIds, TimerMessageKeys, Timers, toTimerRow } from "../../../server/storage/agenda/timerRows.ts"
import * as Table from "../../../store/table/table.ts"
import type { ServerSnapshot } from "./serverSnapshot.ts"

/** Checks the layout described in `server/storage/agenda/timerRows.ts`. */
export const checkTimers = ({ agenda, findings, rowsOf }: ServerSnapshot): void => {
  const ids = new Map(rowsOf(TimerIds).filter(Table.isIntact).map(({ key: [id], value }) => [id, value]))
  const rows = rowsOf(Timers)
  if (!agenda.isSplit && rows.length + ids.size > 0) {
    findings.add("orphan", "the server has timers that its main timer record does not refer to, so they may never fire")
  }
  const timers = rows.filter(Table.isIntact).map((row) => toTimerRow(row).timer)
  for (const timer of timers) {
    if (timer === undefined) {
      findings.add("unreadable", "a timer has an invalid due time, so it may never fire")
      continue
    }
    const idRecord = ids.get(timer.id)
    ids.delete(timer.id)
    const position = idRecord?.position
    const hasSameGeneration = idRecord !== undefined && Tuple.equalsBytes(idRecord.generation, timer.generation)
    const hasSamePosition = position?.due === timer.due && String(position.version) === String(timer.version) &&
      position.index === timer.index
    const matchesIdRecord = hasSameGeneration && hasSamePosition
    if (!matchesIdRecord) {
      findings.add(
        "orphan",
        `timer ${JSON.stringify(timer.id)} cannot be found by its id, ` +
          "so it may not be cancelled, or its message may be dropped"
      )
    }
  }
  for (const [id, { position }] of ids) {
    // An id record without a position is valid: its timer has fired for the last time, and the message is still to be
    // handled.
    if (position) {
      findings.add(
        "missing",
        `timer ${JSON.stringify(id)} is listed by its id but has no due time stored, so it is lost and will not fire`
      )
    }
  }
  const generations = new Set([...agenda.timers, ...timers].map((timer) => timer && Bytes.toLatin1(timer.generation)))
  for (const { key: [generation] } of rowsOf(TimerMessageKeys).filter(Table.isIntact)) {
    if (generations.has(Bytes.toLatin1(generation))) continue
    findings.add("orphan", "a message is recorded as sent by a timer that does not exist, so that timer may be lost")
  }
  findings.compareCount("timers", rowsOf(TimerCount)[0]?.value, rows.length)
}
