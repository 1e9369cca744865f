/** Checks that a server's timers, their id records and the timer counter are consistent. */
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../encoding/bytes.ts"
import * as Counters from "../../../encoding/counters.ts"
import * as TimerStorage from "../../../server/timers/storage.ts"
import type { ServerSnapshot } from "./serverSnapshot.ts"

/** Checks the layout described in `server/timers/storage.ts`. */
export const checkTimers = ({ findings, keys, rowsOfKind }: ServerSnapshot): void => {
  const ids = new Map(rowsOfKind("timerId").map((row) => [row.elements?.[1], row]))
  const timers = TimerStorage.assemble(keys, rowsOfKind("timer"), true)
  const seenIds = new Set<unknown>()
  for (const { timer } of timers) {
    if (timer === undefined) {
      findings.add("chunks", "a timer cannot be decoded or has missing chunks")
      continue
    }
    seenIds.add(timer.id)
    const idRecord = TimerStorage.decodeIdRecord(ids.get(timer.id)?.value)
    const matchesIdRecord = idRecord?.position !== undefined &&
      Tuple.equalsBytes(idRecord.generation, timer.generation) &&
      idRecord.position.due === timer.due && BigInt(idRecord.position.version) === BigInt(timer.version) &&
      idRecord.position.index === timer.index
    if (!matchesIdRecord) {
      findings.add("orphan", `timer ${JSON.stringify(timer.id)} has no matching id record`)
    }
  }
  for (const [id, row] of ids) {
    const idRecord = TimerStorage.decodeIdRecord(row.value)
    if (idRecord === undefined) {
      findings.add("unreadable", `the id record of timer ${JSON.stringify(id)} cannot be decoded`)
    } else if (idRecord.position !== undefined && !seenIds.has(id)) {
      findings.add("missing", `timer ${JSON.stringify(id)} has an id record but does not exist`)
    }
  }
  const generations = new Set(timers.map(({ timer }) => timer && Bytes.toLatin1(timer.generation)))
  for (const { elements } of rowsOfKind("timerMessage")) {
    if (!(elements?.[1] instanceof Uint8Array && generations.has(Bytes.toLatin1(elements[1])))) {
      findings.add("orphan", "a message is tracked for a timer that does not exist")
    }
  }
  const storedCount = Counters.decode(rowsOfKind("timerCount")[0]?.value)
  if (storedCount !== timers.length) {
    findings.add("counter", `the counter shows ${storedCount} timers, but found ${timers.length}`)
  }
}
