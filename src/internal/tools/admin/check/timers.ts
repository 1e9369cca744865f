/** Whether the timers of a server fit each other: rows, the rows of their ids, the counter. */
import * as Tuple from "../../../../Tuple.ts"
import * as Counters from "../../../encoding/counters.ts"
import * as TimerStorage from "../../../server/timers/storage.ts"
import type { ServerSnapshot } from "./serverSnapshot.ts"

/** See `server/timers/storage.ts`. */
export const checkTimers = ({ findings, keys, rowsOfKind }: ServerSnapshot): void => {
  const ids = new Map(rowsOfKind("timerId").map((row) => [row.elements?.[1], row]))
  const timers = TimerStorage.assemble(keys, rowsOfKind("timer"), true)
  const seenIds = new Set<unknown>()
  for (const { timer } of timers) {
    if (timer === undefined) {
      findings.add("chunks", "a timer that cannot be read, or of which pieces are missing")
      continue
    }
    seenIds.add(timer.id)
    const idRecord = TimerStorage.decodeIdRecord(ids.get(timer.id)?.value)
    const matchesIdRecord = idRecord?.position !== undefined && Tuple.equalsBytes(idRecord.generation, timer.generation) &&
      idRecord.position.due === timer.due && BigInt(idRecord.position.version) === BigInt(timer.version) &&
      idRecord.position.index === timer.index
    if (!matchesIdRecord) {
      findings.add("orphan", `the timer ${JSON.stringify(timer.id)}: the row of its id names another one, or none`)
    }
  }
  for (const [id, row] of ids) {
    const idRecord = TimerStorage.decodeIdRecord(row.value)
    if (idRecord === undefined) findings.add("unreadable", `the row of the timer ${JSON.stringify(id)}`)
    else if (idRecord.position !== undefined && !seenIds.has(id)) {
      findings.add("missing", `the timer ${JSON.stringify(id)} is not where the row of its id says`)
    }
  }
  const storedCount = Counters.decode(rowsOfKind("timerCount")[0]?.value)
  if (storedCount !== timers.length) findings.add("counter", `its counter says ${storedCount} timers, and there are ${timers.length}`)
}
