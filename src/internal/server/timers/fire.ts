/**
 * Sending the messages of timers that are due, within a transaction of who runs the server.
 *
 * 1. The transaction that sends a timer's message takes the timer away, or writes its next time: each firing is sent once,
 *    whoever dies when (rule T1).
 * 2. Timers are sent in the order of their times, behind what the queue has already, so many in one transaction (rule T4).
 * 3. Of missed ticks the latest one is sent, or none (rule T5). A timer that comes again and lies further ahead than it can
 *    reach was set by a wrong clock: it begins anew. Nobody does that more than once a minute: a process whose clock is
 *    still ahead sends the timer again at once, and the two would go on so as fast as they can.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import * as Counters from "../../encoding/counters.ts"
import * as Envelopes from "../../queue/envelope.ts"
import * as Queue from "../../queue/queue.ts"
import { exceedsClockSkew, latestOccurrence, type RecurrenceRule } from "../../recurrence/occurrences.ts"
import { logWarning } from "../../telemetry/logging.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import type { ServerInstance } from "../dispatch/instance.ts"
import { sweep } from "../storage/idempotencyRecords.ts"
import type { ServerKeys } from "../storage/layout.ts"
import { decodeAlarm, moveAlarm } from "../storage/alarmIndex.ts"
import { toOccurrences } from "./options.ts"
import * as TimerStorage from "./storage.ts"

/** Timers that one transaction sends, and the bytes of their messages: what a batch has room for beside a state. */
const MAX_TIMERS_PER_TRANSACTION = 500
const MAX_BYTES_PER_TRANSACTION = 1_000_000

/** What a key that is taken away counts in its transaction. */
const BYTES_PER_SWEPT_RECORD = 2_000

/** Rows that the first read of a look asks for: most servers have fewer, and need no other. */
const INITIAL_READ_ROWS = 4

/** Rows that a look reads where there are more. */
const PAGE_ROWS = 600

/** A tick that is later than this is a missed one, for timers that skip those. */
const MISSED_AFTER_MILLIS = 60_000

/** Rows at the far end that are looked at for times of wrong clocks. */
const SKEW_SCAN_ROWS = 20

/** Between two times that one who runs a server begins its timers anew (3). */
const RESCHEDULE_INTERVAL_MILLIS = 60_000

/** What one who runs a server keeps from look to look. */
interface RescheduleState {
  rescheduledMillis: number
}

/** What a look at the timers came to. */
export interface TimerFireResult {
  /** How many it sent, or took away. */
  readonly processedCount: number
  /** About how many bytes it writes. */
  readonly bytes: number
  /** When there will be something to send; `Infinity` when there is no timer. */
  readonly dueMillis: number
  /** When there will be a key to take away. */
  readonly keysDueMillis: number
}

/** The first timer of a server, as far as one row says what it is. */
export const readFirstTimer = (tx: Attempt, keys: ServerKeys): Effect.Effect<TimerStorage.TimerRow | undefined> => {
  const { begin, end } = Tuple.range([], keys.timers)
  return Effect.map(tx.getRange(begin, end, { limit: 1 }), (rows) => TimerStorage.assemble(keys, rows, true)[0])
}

const readFirstDueMillis = (tx: Attempt, keys: ServerKeys): Effect.Effect<number> =>
  Effect.map(readFirstTimer(tx, keys), (row) => row === undefined ? Infinity : row.due)

/** The first timers of a server; all of them where they are few. */
interface EarliestTimers {
  readonly rows: ReadonlyArray<TimerStorage.TimerRow>
  readonly isComplete: boolean
}

const readEarliestTimers = (tx: Attempt, keys: ServerKeys): Effect.Effect<EarliestTimers> => {
  const { begin, end } = Tuple.range([], keys.timers)
  return Effect.mapEager(
    tx.getRange(begin, end, { limit: INITIAL_READ_ROWS }),
    (rows) => ({ rows: TimerStorage.assemble(keys, rows, true), isComplete: rows.length < INITIAL_READ_ROWS })
  )
}

/**
 * Sends what is due, and says when there will be something. Keys of messages whose time is over go at the same look: of a
 * started server when its head says that it has met some (`isKeyed`), of a hosted one when the index wakes it for more than
 * its timers.
 */
export const fireDueTimers = Effect.fnUntraced(function*(
  server: Pick<ServerInstance, "definition" | "keys" | "name">,
  tx: Attempt,
  hasIdempotencyRecords: boolean,
  rescheduleState: RescheduleState = { rescheduledMillis: -Infinity }
): Effect.fn.Return<TimerFireResult> {
  const { keys } = server
  const warnings: Array<string> = []
  const earliest = yield* readEarliestTimers(tx, keys)
  const earliestDueMillis = earliest.rows[0]?.due ?? Infinity
  const { bytes, processedCount, dueMillis: nextDueMillis } = earliestDueMillis <= tx.timeMillis
    ? yield* enqueueDueTimers(tx, keys, earliest, warnings)
    : { bytes: 0, processedCount: 0, dueMillis: earliestDueMillis }
  const wasRescheduled = processedCount === 0 && earliestDueMillis < Infinity && (yield* rescheduleSkewedTimers(server, tx, rescheduleState, warnings))
  const dueMillis = wasRescheduled || nextDueMillis === undefined ? yield* readFirstDueMillis(tx, keys) : nextDueMillis
  if (processedCount > 0 && dueMillis === Infinity) tx.clear(keys.timerCount)
  const { hosted } = server.definition
  const alarmMillis = hosted ? decodeAlarm(yield* tx.get(keys.alarm)) : undefined
  const shouldSweep = hosted ? alarmMillis !== undefined && (alarmMillis !== dueMillis || processedCount > 0) : hasIdempotencyRecords
  const swept = shouldSweep ? yield* sweep(tx, keys) : { sweptCount: 0, dueMillis: Infinity }
  if (hosted) updateAlarm(tx, keys, alarmMillis, Math.min(dueMillis, swept.dueMillis))
  for (const warning of warnings) {
    yield* logWarning(`${server.name}: ${warning}`)
  }
  return {
    bytes: bytes + swept.sweptCount * BYTES_PER_SWEPT_RECORD,
    processedCount: processedCount + swept.sweptCount,
    dueMillis,
    keysDueMillis: swept.dueMillis
  }
})

/** The timers that are due, as many as one look reads. */
const readDueTimers = (tx: Attempt, keys: ServerKeys, { isComplete, rows }: EarliestTimers) => {
  const now = tx.timeMillis
  if (isComplete) return Effect.succeed(rows.filter(({ due }) => due <= now))
  const { begin } = Tuple.range([], keys.timers)
  const until = Tuple.pack([Math.floor(now) + 1], keys.timers)
  return Effect.map(
    tx.getRange(begin, until, { limit: PAGE_ROWS }),
    (found) => TimerStorage.assemble(keys, found, found.length < PAGE_ROWS)
  )
}

/** What was sent, and when the next timer is due; `undefined` where that has to be read. */
type EnqueueResult = Pick<TimerFireResult, "bytes" | "processedCount"> & { readonly dueMillis: number | undefined }

/** Sends the first of the timers that are due. */
const enqueueDueTimers = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: ServerKeys,
  earliest: EarliestTimers,
  warnings: Array<string>
): Effect.fn.Return<EnqueueResult> {
  const now = tx.timeMillis
  let bytes = 0
  let enqueuedCount = 0
  let processedCount = 0
  let dueMillis = earliest.rows.find(({ due }) => due > now)?.due ?? Infinity
  let sawAllTimers = earliest.isComplete
  for (const { keys: chunkKeys, timer } of yield* readDueTimers(tx, keys, earliest)) {
    if (processedCount >= MAX_TIMERS_PER_TRANSACTION || bytes > MAX_BYTES_PER_TRANSACTION) {
      sawAllTimers = false
      break
    }
    processedCount++
    for (const key of chunkKeys) tx.clear(key)
    if (timer === undefined) {
      warnings.push("a timer could not be read and was taken away")
      continue
    }
    const idRecord = TimerStorage.decodeIdRecord(yield* tx.get(TimerStorage.idKey(keys, timer.id)))
    if (idRecord?.position === undefined || !Tuple.equalsBytes(idRecord.generation, timer.generation)) continue
    bytes += timer.message.length
    const occurrences = timer.recurrence && toOccurrences(timer.recurrence)
    if (timer.recurrence !== undefined && occurrences === undefined) {
      warnings.push(`the schedule of the timer "${timer.id}" cannot be followed, it is sent for the last time`)
    }
    const occurrence = selectOccurrence(timer, occurrences, now)
    if (occurrence !== undefined) {
      enqueuedCount++
      enqueueTimerMessage(tx, keys, timer, occurrence)
    }
    const next = occurrences?.next(now)
    if (next === undefined) {
      retireTimer(tx, keys, timer, occurrence !== undefined)
      continue
    }
    yield* reschedule(tx, keys, timer, next, processedCount)
    dueMillis = Math.min(dueMillis, next)
  }
  if (enqueuedCount > 0) keys.notify(tx)
  return { bytes, processedCount, dueMillis: sawAllTimers ? dueMillis : undefined }
})

/** The tick that a due timer is sent for; `undefined` when all that it missed are skipped. */
const selectOccurrence = (timer: TimerStorage.StoredTimer, occurrences: RecurrenceRule | undefined, now: number): number | undefined => {
  if (timer.recurrence === undefined || occurrences === undefined) return timer.due
  const latest = Math.max(timer.due, latestOccurrence(occurrences, now, Math.max(1_000, now - timer.due)) ?? timer.due)
  return timer.recurrence.missed === "skip" && now - latest > MISSED_AFTER_MILLIS ? undefined : latest
}

/** Puts the message of a timer into the queue. */
const enqueueTimerMessage = (tx: Attempt, keys: ServerKeys, timer: TimerStorage.StoredTimer, due: number): void => {
  const source = { id: timer.id, due, generation: timer.generation }
  const message = Result.match(Envelopes.decode(timer.message), {
    // nobody can read it: it ends like any such message
    onFailure: () => timer.message,
    onSuccess: (envelope) => Envelopes.encode({ ...envelope, timer: source, millis: tx.timeMillis })
  })
  Queue.push(tx, keys, message)
}

/** A timer has sent its last message: its mark stays until that is handled. */
const retireTimer = (tx: Attempt, keys: ServerKeys, { id, generation }: TimerStorage.StoredTimer, wasEnqueued: boolean): void => {
  tx.add(keys.timerCount, Counters.MINUS_ONE)
  const key = TimerStorage.idKey(keys, id)
  if (wasEnqueued) tx.set(key, TimerStorage.encodeIdRecord({ generation, position: undefined }))
  else tx.clear(key)
}

/** Writes the next time of a timer that comes again, with the mark that it has. */
const reschedule = (
  tx: Attempt,
  keys: ServerKeys,
  timer: TimerStorage.StoredTimer,
  due: number,
  index: number
): Effect.Effect<void> =>
  Effect.map(tx.readVersion, (version) => {
    const position = { due, version, index }
    TimerStorage.write(tx, keys, { ...timer, ...position })
    tx.set(TimerStorage.idKey(keys, timer.id), TimerStorage.encodeIdRecord({ generation: timer.generation, position }))
  })

/** A timer that comes again, and the ticks that it has. */
interface RecurringTimer {
  readonly timer: TimerStorage.StoredTimer
  readonly occurrences: RecurrenceRule
}

/** The timers at the far end that a wrong clock has put further ahead than they can reach (3). */
export const findSkewedTimers = (
  tx: Attempt,
  keys: ServerKeys
): Effect.Effect<ReadonlyArray<RecurringTimer>> => {
  const { begin, end } = Tuple.range([], keys.timers)
  return Effect.map(
    tx.getRange(begin, end, { limit: SKEW_SCAN_ROWS, reverse: true, snapshot: true }),
    (found) =>
      TimerStorage.assemble(keys, found.toReversed(), true).flatMap(({ timer }) => {
        const occurrences = timer?.recurrence && toOccurrences(timer.recurrence)
        const isSkewed = occurrences !== undefined && exceedsClockSkew(occurrences, timer!.due, tx.timeMillis)
        return isSkewed ? [{ timer: timer!, occurrences }] : []
      })
  )
}

/** Begins timers anew that a wrong clock has put too far ahead (3). Succeeds with whether it did. */
const rescheduleSkewedTimers = Effect.fnUntraced(function*(
  { keys }: Pick<ServerInstance, "keys">,
  tx: Attempt,
  rescheduleState: RescheduleState,
  warnings: Array<string>
): Effect.fn.Return<boolean> {
  const now = tx.timeMillis
  if (Math.abs(now - rescheduleState.rescheduledMillis) < RESCHEDULE_INTERVAL_MILLIS) return false
  let count = 0
  let bytes = 0
  // those that begin anew leave the far end to others
  for (let previousCount = -1; previousCount < count && count < MAX_TIMERS_PER_TRANSACTION && bytes <= MAX_BYTES_PER_TRANSACTION;) {
    previousCount = count
    for (const { occurrences, timer } of yield* findSkewedTimers(tx, keys)) {
      const next = occurrences.next(now)
      const idRecord = TimerStorage.decodeIdRecord(yield* tx.get(TimerStorage.idKey(keys, timer.id)))
      if (next === undefined || idRecord === undefined || !Tuple.equalsBytes(idRecord.generation, timer.generation)) continue
      TimerStorage.clear(tx, keys, timer, timer.generation)
      yield* reschedule(tx, keys, timer, next, MAX_TIMERS_PER_TRANSACTION + count++)
      bytes += timer.message.length
      warnings.push(`the timer "${timer.id}" was set by a clock that was wrong, it begins anew`)
    }
  }
  if (count > 0) tx.onCommit.push(() => void (rescheduleState.rescheduledMillis = now))
  return count > 0
})

/** Moves the wake-up of a hosted server to its first timer, or the end of its first key. */
const updateAlarm = (tx: Attempt, keys: ServerKeys, alarmMillis: number | undefined, dueMillis: number): void => {
  const due = dueMillis === Infinity ? undefined : dueMillis
  if (alarmMillis !== due) moveAlarm(tx, keys, alarmMillis, due)
}

/**
 * Whether a timer's message still counts: its timer has not been set again or cancelled since it was sent (rule T3). The
 * mark of a timer that comes no more goes with it.
 */
export const acceptTimerMessage = (
  tx: Attempt,
  keys: ServerKeys,
  { id, generation }: NonNullable<Envelopes.Envelope["timer"]>
): Effect.Effect<boolean> => {
  // its handling has begun before: what was under a lock is not void
  if (generation === undefined) return Effect.succeed(true)
  const key = TimerStorage.idKey(keys, id)
  return Effect.map(tx.get(key), (bytes) => {
    const idRecord = TimerStorage.decodeIdRecord(bytes)
    if (idRecord === undefined || !Tuple.equalsBytes(idRecord.generation, generation)) return false
    if (idRecord.position === undefined) tx.clear(key)
    return true
  })
}
