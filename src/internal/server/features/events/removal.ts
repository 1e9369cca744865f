/**
 * Deletes events from the servers' event logs, which would otherwise grow forever. It works in bounded transactions,
 * and there are two reasons to delete:
 *
 * - `kill` erases a server together with its events. A background loop, the _cleaner_, deletes them. A server that
 *   only terminates keeps its events.
 * - Events are older than the retention, and every projection (a reader of all logs of a definition) has consumed them.
 *   They are then _trimmed_.
 *
 * The key `log.head` changes with every append, and exists as long as the log has any row.
 *
 * 1. A log can be too long to delete in one transaction. A kill therefore writes a floor, a position up to which
 *    readers ignore the log's events. The cleaner deletes them, and then the floor.
 * 2. Retention follows the order index, which lists the events of all servers in commit order, so it deletes the events
 *    of each log oldest first. It records the last event that it has deleted from each log (`LastTrimmed`).
 * 3. That record outlives the log's events, so that a reader at the end of the log can continue. The exception is a
 *    server that has terminated: its log leaves no row once it has no events, unless a projection has an `onDelete`
 *    handler. That projection still has the server's data, so a purge, which erases such data, must be able to find the
 *    server.
 * 4. The cleaner and retention have read conflicts on the rows that they delete, so any number of processes can run
 *    them. Appends write only after those rows. A transaction that deletes a whole log conflicts with an append to it.
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import { keyAfter, singleKeyRange } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { packStampedTuple } from "../../../base/encoding/tuple/writer.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { notifySubscribers } from "../../../store/watches/keyWatcher.ts"
import { ServerKeys } from "../../storage/layout/layout.ts"
import {
  decodeEventRow,
  decodeTime,
  type EventId,
  isDamagedOrderRow,
  makeOrderRowDecoder,
  positionOfId
} from "./entry.ts"
import {
  type DefinitionEventKeys,
  EventBodies,
  EventLogKeys,
  Events,
  Floors,
  isBelowFloor,
  LastTrimmed,
  type Position,
  positionKey,
  positionOf,
  Terminated
} from "./layout.ts"
import { changeWatchKey, orderRangeAfter } from "./log.ts"
import { DeletionReceivers, lowestProjectionPosition, NO_POSITION } from "./projectionRows.ts"

/** Maximum number of events that one transaction of a purge deletes. */
const MAX_EVENTS = 1_000

/** Maximum total size of the events that one transaction deletes, in bytes. It deletes at least one. */
const MAX_BYTES = 20_000_000

/** Maximum total size of the key prefixes of the logs that retention trims in one transaction, in bytes. */
const MAX_PREFIX_BYTES = 100_000

/** Maximum number of killed servers that the cleaner handles in one transaction. */
const MAX_KILLED_LOGS = 16

/** The highest position within the committing transaction, so that a kill also hides that transaction's events. */
const FLOOR = packStampedTuple([Tuple.Versionstamp.incomplete(0xffff)])

const deleteWholeLog = (tx: Attempt, log: EventLogKeys): void => {
  tx.clearRange(log.prefix, Ranges.endOf(log.prefix))
  notifySubscribers(tx, log.head)
}

/** Deletes the event rows and bodies of a log up to and including `last`, and from `first` if that is given. */
const deleteEventsThrough = (tx: Attempt, log: EventLogKeys, last: Position, first?: Position): void => {
  for (const prefix of [log.events, EventBodies.prefixOf(log)]) {
    tx.clearRange(first ? positionKey(prefix, first) : prefix, Ranges.endOf(positionKey(prefix, last)))
  }
}

/** Returns whether a log has any row. The transaction conflicts with an append only if it has none. */
const logExists = (tx: Attempt, log: EventLogKeys): Effect.Effect<boolean> =>
  Effect.mapEager(tx.get(log.head, "snapshot"), (head) => {
    if (head === undefined) tx.addReadConflict(singleKeyRange(log.head))
    return head !== undefined
  })

/** Returns whether the log of a terminated server must remain: it has events, or a projection has `onDelete` (3). */
const mustOutliveServer = (tx: Attempt, log: EventLogKeys): Effect.Effect<boolean> =>
  Effect.mapEager(
    allReads([Events.of(log).has(tx, []), DeletionReceivers.of(log.shared).has(tx, [])]),
    (reasons) => reasons.includes(true)
  )

// --- kill and terminate ---

/** Returns the position of a log's last event, whether it is stored, hidden or trimmed, with snapshot reads. */
export const readLastPosition = (tx: Attempt, log: EventLogKeys): Effect.Effect<Position | undefined> =>
  Effect.mapEager(
    allReads([
      Events.of(log).range(tx, { limit: 1, reverse: true, snapshot: true }),
      LastTrimmed.of(log).get(tx, [], "snapshot")
    ]),
    ([[last], trimmed]) => last ? positionOf(last.rawKey) : trimmed && positionOfId(trimmed)
  )

/**
 * Hides all events of a killed server's log behind a floor (1). It writes nothing if the server has no log, or if an
 * earlier kill has hidden all of it. The transaction then conflicts with an append.
 */
export const killLog = Effect.fnUntracedEager(function*(tx: Attempt, log: EventLogKeys) {
  const [hasRows, floor] = yield* allReads([logExists(tx, log), tx.get(log.floor, "snapshot")])
  if (!hasRows) return "none"
  if (floor !== undefined && isBelowFloor((yield* readLastPosition(tx, log)) ?? NO_POSITION, floor)) {
    tx.addReadConflict(singleKeyRange(log.head))
    return "wasHidden"
  }
  tx.setVersionstampedValue(log.floor, FLOOR.bytes, FLOOR.position)
  LastTrimmed.of(log).clear(tx, [])
  Terminated.of(log).clear(tx, [])
  changeWatchKey(tx, log.head)
  changeWatchKey(tx, log.shared.killWatch)
  return "hidden"
})

/** Records that a server has terminated, or deletes its log if that has no events. */
export const terminateLog = Effect.fnUntracedEager(function*(tx: Attempt, log: EventLogKeys) {
  const hasEmitted = tx.hasSet(log.head)
  if (!(yield* logExists(tx, log))) return
  if (!hasEmitted && !(yield* mustOutliveServer(tx, log))) return deleteWholeLog(tx, log)
  Terminated.of(log).set(tx, [], tx.attemptId)
  changeWatchKey(tx, log.head)
})

// --- the cleaner ---

export interface CleanResult {
  /** The number of events that the transaction deletes. */
  readonly removed: number
  /** Whether nothing is left to delete after this transaction. */
  readonly isDone: boolean
}

/** Deletes the next events below a log's floor. With the last of them, it deletes the floor. */
export const cleanKilledLog = Effect.fnUntracedEager(function*(tx: Attempt, log: EventLogKeys, limit = MAX_EVENTS) {
  const floor = yield* tx.get(log.floor)
  if (floor === undefined) return { removed: 0, isDone: true } satisfies CleanResult
  const prefix = log.events
  const rows = yield* tx.getRange(prefix, keyAfter(positionKey(prefix, positionOf(floor))), { limit })
  let bytes = 0
  const positions = rows
    .filter(({ key, value }, index) => {
      bytes += decodeEventRow(log, positionOf(key), value).size
      return bytes <= MAX_BYTES || index === 0
    })
    .map(({ key }) => positionOf(key))
  for (const position of positions) tx.clear(positionKey(log.shared.order, position))
  const isDone = rows.length < limit && positions.length === rows.length
  deleteEventsThrough(tx, log, isDone ? positionOf(floor) : positions.at(-1)!)
  if (isDone) {
    // The server may have been created again, so events can follow the floor, and retention may have trimmed some on
    // either side. `LastTrimmed` stays only if it names a new event. Without any new event, nothing of the log stays.
    const [trimmed, hasNewEvents] = yield* allReads([LastTrimmed.of(log).get(tx, []), Events.of(log).has(tx, [])])
    tx.clear(log.floor)
    if (trimmed === undefined || isBelowFloor(positionOfId(trimmed), floor)) {
      if (hasNewEvents) LastTrimmed.of(log).clear(tx, [])
      else deleteWholeLog(tx, log)
    }
  }
  return { removed: positions.length, isDone } satisfies CleanResult
})

/** Deletes the next events of a definition's killed servers. */
export const cleanKilledLogs = Effect.fnUntracedEager(function*(tx: Attempt, keys: DefinitionEventKeys, limit: number) {
  const rows = yield* Floors.of(keys).range(tx, { limit: MAX_KILLED_LOGS, snapshot: true })
  let removed = 0
  for (const { key, rawKey } of rows) {
    const log = key && new EventLogKeys(keys, key[0])
    // A floor whose key is damaged belongs to no log.
    if (log === undefined || !Tuple.equalsBytes(log.floor, rawKey)) tx.clear(rawKey)
    else {
      const result: CleanResult = yield* cleanKilledLog(tx, log, limit - removed)
      removed += result.removed
      if (!result.isDone) return { removed, isDone: false } satisfies CleanResult
    }
  }
  return { removed, isDone: rows.length < MAX_KILLED_LOGS } satisfies CleanResult
})

// --- retention ---

export interface TrimResult {
  readonly removed: number
  /**
   * What the next trim waits for: an append to the empty logs, the progress of a projection, or the time at which the
   * oldest event expires. `-Infinity` means that it should run at once.
   */
  readonly next: "append" | "projection" | number
}

/** Returns the oldest rows of the order index (2) whose events have expired and were consumed by every projection. */
export const findTrimmable = Effect.fnUntracedEager(function*(
  tx: Attempt,
  keys: DefinitionEventKeys,
  retentionMillis: number,
  limit = 1
): Effect.fn.Return<{ readonly rows: ReadonlyArray<KeyValue>; readonly next: TrimResult["next"] }> {
  const { begin, end } = orderRangeAfter(keys)
  const dueMillis = ({ value }: KeyValue) => (decodeTime(value) ?? -Infinity) + retentionMillis
  const [oldest] = yield* tx.getRange(begin, end, { limit: 1, snapshot: true })
  if (oldest === undefined) return { rows: [], next: "append" }
  if (dueMillis(oldest) > tx.timeMillis) return { rows: [], next: dueMillis(oldest) }
  const consumed = yield* lowestProjectionPosition(tx, keys)
  const consumedEnd = consumed === undefined ? end : keyAfter(positionKey(keys.order, consumed))
  const rows = yield* tx.getRange(begin, consumedEnd, { limit, snapshot: true })
  if (rows.length === 0) return { rows, next: "projection" }
  const firstUnexpired = rows.findIndex((row) => dueMillis(row) > tx.timeMillis)
  if (firstUnexpired === -1) return { rows, next: -Infinity }
  return { rows: rows.slice(0, firstUnexpired), next: dueMillis(rows[firstUnexpired]!) }
})

/** Deletes the first events that `findTrimmable` returns. */
export const trimExpired = Effect.fnUntracedEager(function*(
  tx: Attempt,
  keys: DefinitionEventKeys,
  retentionMillis: number,
  limit: number
): Effect.fn.Return<TrimResult> {
  const { next, rows } = yield* findTrimmable(tx, keys, retentionMillis, limit)
  if (rows.length === 0) return { removed: 0, next }
  const lastByLog = new Map<EventLogKeys, EventId>()
  let removed = 0
  let bytes = 0
  let prefixBytes = 0
  for (const row of rows.map(makeOrderRowDecoder(keys))) {
    if (bytes > MAX_BYTES || prefixBytes > MAX_PREFIX_BYTES) break
    removed++
    if (isDamagedOrderRow(row)) continue
    bytes += row.size
    if (!lastByLog.has(row.log)) prefixBytes += row.log.prefix.length
    lastByLog.set(row.log, row.id)
  }
  const trimmed = { begin: keys.order, end: keyAfter(rows[removed - 1]!.key) }
  tx.addReadConflict(trimmed)
  tx.clearRange(rows[0]!.key, trimmed.end)
  tx.set(keys.trimWatch, positionOf(rows[removed - 1]!.key))
  yield* allReads(Array.from(lastByLog, ([log, last]) => trimLog(tx, log, last)))
  return { removed, next: removed < rows.length ? -Infinity : next }
})

/**
 * Deletes the events of one log up to and including `last`. It begins where the previous trim ended, so
 * that PostgreSQL does not visit the dead rows of that trim again.
 */
const trimLog = Effect.fnUntracedEager(function*(tx: Attempt, log: EventLogKeys, last: EventId) {
  const [previous, hasTerminated] = yield* allReads([
    LastTrimmed.of(log).get(tx, [], "snapshot"),
    Terminated.of(log).has(tx, [])
  ])
  const first = previous && positionOfId(previous)
  const end = positionOfId(last)
  deleteEventsThrough(tx, log, end, first && Tuple.compareBytes(first, end) < 0 ? first : undefined)
  LastTrimmed.of(log).set(tx, [], last)
  if (!hasTerminated) return
  // A terminated server that has a header was created again. Otherwise its log may now be deleted (3).
  const { header } = new ServerKeys(tx.prefix, log.tuid, { name: log.shared.name, hosted: false })
  if ((yield* tx.get(header)) !== undefined) Terminated.of(log).clear(tx, [])
  else if (!(yield* mustOutliveServer(tx, log))) deleteWholeLog(tx, log)
})
