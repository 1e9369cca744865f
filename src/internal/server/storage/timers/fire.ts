/**
 * Fires due timers by enqueuing their messages, inside a transaction of the process that runs the server. That is a
 * host, or the consumer loop of a server that the application has started itself.
 *
 * A server's timers are normally _packed_ into one row, its _agenda_. If they outgrow that row, or their writers would
 * keep conflicting on it, the agenda is _split_: each timer gets rows of its own.
 *
 * Firing also moves a hosted server's _alarm_, the stored time at which its host next looks at it. If another
 * transaction set a timer for 12:05 while this one moved the alarm to 13:00, that timer would be late. So the two must
 * conflict, which in a split agenda takes an explicit read conflict (invariant 5).
 *
 * 1. The transaction that enqueues a timer's message also deletes the timer or stores its next due time. Each firing is
 *    therefore enqueued exactly once, even if a process crashes.
 * 2. Timers fire in order of due time, and their messages go to the end of the queue. The number per transaction is
 *    bounded.
 * 3. After missed occurrences, a timer fires for the latest one or for none. A repeating timer that is due further
 *    ahead than its schedule allows was set by a skewed clock, and is rescheduled.
 * 4. A repeating timer whose previous message is unhandled moves to its next due time without a message.
 * 5. In a split agenda, firing conflicts only with new timers that are due before the next alarm. Transactions that the
 *    application commits itself do not wait for the server's other writers, and can keep setting such timers. Firing
 *    would then never commit. After `MAX_CONFLICTS`, it therefore drops that conflict too, and sets the alarm to now,
 *    so that the host looks again for a timer that it may have missed.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import { deriveIdentity } from "../../../base/encoding/identity.ts"
import { matchesText } from "../../../base/recurrence/cronExpression.ts"
import { exceedsClockSkew, latestDue } from "../../../base/recurrence/missed.ts"
import type { RecurrenceRule } from "../../../base/recurrence/occurrences.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import * as Queue from "../../../queue/queue.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { storeTimeMillis } from "../../../store/transaction/time/storeTime.ts"
import { openAgenda, readAgenda } from "../agenda/access.ts"
import type { Agenda } from "../agenda/agenda.ts"
import { type StoredTimer, TimerCount, type TimerIdRecord, TimerIds, Timers, toTimerRow } from "../agenda/timerRows.ts"
import type { ServerKeys } from "../layout/layout.ts"
import type { Recipient } from "../layout/target.ts"
import { hasUndeclaredField } from "../manifest/messageFields.ts"
import * as TimerMessages from "./messages.ts"
import { toOccurrences } from "./options.ts"
import { readFirstDue, readSomeTimers, type SomeTimers } from "./read.ts"

/** Maximum number of timers, and of message bytes, per transaction. The limits leave space for the batch's state. */
const MAX_TIMERS_PER_TRANSACTION = 500
const MAX_BYTES_PER_TRANSACTION = 1_000_000

/** Number of timer rows that are read first. Most servers have fewer timers than this, so they need no second read. */
const INITIAL_READ_ROWS = 4

/** Maximum number of timer rows in the second read, which fetches the due timers. */
const PAGE_ROWS = 600

/** Number of rows at the end of the timer range that are checked for clock skew. */
const SKEW_SCAN_ROWS = 20

/**
 * Minimum time between two reschedulings by one consumer or host. A process whose clock is ahead fires a rescheduled
 * timer at once, and sets it too far ahead again. Without this limit, the two processes would do so in a busy loop.
 */
const RESCHEDULE_INTERVAL_MILLIS = 60_000

/** Number of conflicts after which firing no longer depends on new timers. */
const MAX_CONFLICTS = 3

/** When a consumer or host has last rescheduled a skewed timer. It keeps this between calls of `fireDueTimers`. */
interface RescheduleState {
  rescheduledMillis: number
}

export interface TimerFireResult {
  /** Number of timers that were processed. */
  readonly processedCount: number
  /** Estimated number of bytes written. */
  readonly bytes: number
  /** Due time of the next timer, or `Infinity` if there is none. */
  readonly dueMillis: number
}

/** Fires the due timers, and returns the next due time. */
export const fireDueTimers = Effect.fnUntraced(function*(
  server: Recipient & { readonly name: string },
  tx: Attempt,
  rescheduleState: RescheduleState = { rescheduledMillis: -Infinity }
): Effect.fn.Return<TimerFireResult> {
  const { keys } = server
  const warnings: Array<string> = []
  if (keys.wasSplit) {
    yield* tx.prefetch(() => [keys.agenda, { ...Timers.of(keys).bounds(), limit: INITIAL_READ_ROWS, reverse: false }])
  }
  const agenda = yield* openAgenda(tx, keys)
  const earliest = yield* readSomeTimers(agenda, INITIAL_READ_ROWS)
  const earliestDueMillis = earliest.rows[0]?.due ?? Infinity
  const { bytes, processedCount, dueMillis: nextDueMillis } = earliestDueMillis <= tx.timeMillis
    ? yield* enqueueDueTimers(agenda, server, earliest, warnings)
    : { bytes: 0, processedCount: 0, dueMillis: earliestDueMillis }
  const wasRescheduled = processedCount === 0 && earliestDueMillis < Infinity &&
    (yield* rescheduleSkewedTimers(agenda, keys, rescheduleState, warnings))
  const dueMillis = wasRescheduled || nextDueMillis === undefined
    ? yield* readFirstDue(tx, keys)
    : nextDueMillis
  const hasTooManyConflicts = agenda.isSplit && processedCount > 0 && (tx.history?.conflicts ?? 0) >= MAX_CONFLICTS
  // Conflict with a transaction that sets an earlier timer than the one for which the alarm is set below (5).
  if (agenda.isSplit && !hasTooManyConflicts) {
    tx.addReadConflict(Timers.of(keys).bounds(Number.isFinite(dueMillis) ? { before: [dueMillis] } : {}))
    if (processedCount > 0 && dueMillis === Infinity) TimerCount.of(keys).clear(tx, [])
  }
  const nextMillis = Math.min(dueMillis, hasTooManyConflicts ? tx.timeMillis : Infinity)
  if (server.definition.hosted) agenda.setAlarm(nextMillis)
  if (nextMillis === Infinity) yield* agenda.packIfUnused()
  for (const warning of warnings) yield* logWarning(`${server.name}: ${warning}`)
  return { bytes, processedCount, dueMillis }
})

/** Reads up to one page of due timers. */
const readDueTimers = (tx: Attempt, keys: ServerKeys, { isComplete, rows }: SomeTimers) => {
  const now = tx.timeMillis
  if (isComplete) return Effect.succeed(rows.filter(({ due }) => due <= now))
  const due = Timers.of(keys).range(tx, { before: [Math.floor(now) + 1], limit: PAGE_ROWS, snapshot: true })
  return Effect.map(due, (rows) => rows.map(toTimerRow))
}

/** The result of `enqueueDueTimers`. `dueMillis` is `undefined` if the next due time is unknown and must be read. */
type EnqueueResult = Pick<TimerFireResult, "bytes" | "processedCount"> & { readonly dueMillis: number | undefined }

/** Enqueues the messages of the earliest due timers, up to the limits of one transaction. */
const enqueueDueTimers = Effect.fnUntraced(function*(
  agenda: Agenda,
  server: Recipient,
  earliest: SomeTimers,
  warnings: Array<string>
): Effect.fn.Return<EnqueueResult> {
  const { tx } = agenda
  const { keys } = server
  const now = tx.timeMillis
  let bytes = 0
  let enqueuedCount = 0
  let processedCount = 0
  let dueMillis = earliest.rows.find(({ due }) => due > now)?.due ?? Infinity
  let sawAllTimers = earliest.isComplete
  const rows = yield* readDueTimers(tx, keys, earliest)
  const timers = rows.flatMap(({ timer }) => timer ?? [])
  const [unhandled] = yield* allReads([
    TimerMessages.filterUnhandled(tx, keys, timers.filter(({ recurrence }) => recurrence !== undefined)),
    tx.prefetch(() => agenda.isSplit ? timers.map(({ id }) => TimerIds.of(keys).pack([id])) : [])
  ])
  for (const { keys: chunkKeys, timer } of rows) {
    if (processedCount >= MAX_TIMERS_PER_TRANSACTION || bytes > MAX_BYTES_PER_TRANSACTION) {
      sawAllTimers = false
      break
    }
    processedCount++
    for (const key of chunkKeys) tx.clear(key)
    if (timer === undefined) {
      warnings.push("a timer could not be decoded and was deleted. It will not fire, so set it again if you need it")
      continue
    }
    const record = yield* agenda.findTimer(timer.id)
    if (!isStillPending(timer, record)) continue
    bytes += timer.message.length
    const occurrences = timer.recurrence && toOccurrences(timer.recurrence)
    if (timer.recurrence !== undefined && occurrences === undefined) {
      warnings.push(
        `timer "${timer.id}" has an invalid schedule and fires for the last time. To keep it repeating, set it again`
      )
    }
    const occurrence = unhandled.includes(timer) ? undefined : selectOccurrence(timer, occurrences, now)
    if (occurrence !== undefined) {
      enqueuedCount++
      enqueueTimerMessage(tx, server, timer, occurrence)
    }
    const next = occurrences?.next(now)
    if (next === undefined) {
      agenda.removeTimer(timer.id, record, { keepsMessage: occurrence !== undefined || unhandled.includes(timer) })
      continue
    }
    yield* reschedule(agenda, timer, record, next, processedCount)
    dueMillis = Math.min(dueMillis, next)
  }
  if (enqueuedCount > 0) keys.notify(tx)
  return { bytes, processedCount, dueMillis: sawAllTimers ? dueMillis : undefined }
})

/** Returns the occurrence for which a due timer fires, or `undefined` if all its missed occurrences are skipped. */
const selectOccurrence = (timer: StoredTimer, occurrences: RecurrenceRule | undefined, now: number) => {
  if (timer.recurrence === undefined || occurrences === undefined) return timer.due
  const latest = latestDue(occurrences, timer.recurrence.missed, timer.due - 1, now)
  if (latest !== undefined) return latest.shouldRun ? latest.millis : undefined
  // The due time is no occurrence. Either an older release has computed it from an inexact text, and the timer must not
  // fire, or the rules of the time zone have changed.
  return "cron" in timer.recurrence && matchesText(timer.recurrence, timer.due) ? undefined : timer.due
}

/** Changes a timer's message. An undecodable one stays, so that the consumer treats it like any other. */
const changeMessage = (
  { message }: StoredTimer,
  change: (envelope: Envelopes.Envelope) => Partial<Envelopes.Envelope>
) => {
  const envelope = Envelopes.tryDecode(message)
  return envelope === undefined ? message : Envelopes.encode({ ...envelope, ...change(envelope) })
}

/**
 * Returns the message id of one firing. `baseId` is the id that the message got when the timer was set. An interval
 * timer uses the number of the firing and not its time, so that the ids stay the same if a restore from a backup makes
 * the handler set the timer again later.
 */
const messageIdOfFiring = (baseId: string, { recurrence }: StoredTimer, due: number): string => {
  if (recurrence === undefined) return baseId
  return deriveIdentity(baseId, "due", "every" in recurrence ? (due - recurrence.start) / recurrence.every : due)
}

const enqueueTimerMessage = (tx: Attempt, { definition, keys }: Recipient, timer: StoredTimer, due: number): void => {
  const source = { id: timer.id, due, generation: timer.generation, isDetached: false }
  const message = changeMessage(timer, ({ id, millis, payload, tag }) => ({
    id: id && messageIdOfFiring(id, timer, due),
    timer: source,
    millis: tx.timeMillis,
    timerSetMillis: hasUndeclaredField(definition, tag, payload) ? millis : undefined
  }))
  const item = Queue.push(tx, keys, message)
  if (timer.recurrence !== undefined) TimerMessages.track(tx, keys, timer.generation, item)
}

/**
 * Returns whether a timer is still the pending one for its id. Each setting of an id has a unique `generation`, and the
 * id's record has a `position` until the timer has fired for the last time.
 */
const isStillPending = (timer: StoredTimer, record: TimerIdRecord | undefined): record is TimerIdRecord =>
  record?.position !== undefined && Tuple.equalsBytes(record.generation, timer.generation)

/**
 * Stores the next due time of a repeating timer. Its generation does not change. Timers with the same due time fire in
 * the order of `version` and then of `index`, which tells apart the timers of one transaction.
 */
const reschedule = (agenda: Agenda, timer: StoredTimer, record: TimerIdRecord, due: number, index: number) =>
  Effect.map(agenda.tx.readVersion, (version) => agenda.putTimer({ ...timer, due, version, index }, record))

/**
 * Finds repeating timers that a skewed clock has set further ahead than their schedules allow.
 *
 * The clock is read after the timers. If the process was frozen before its first read, the transaction's time is older
 * than its snapshot, and a correct timer would seem too far ahead.
 */
export const findSkewedTimers = Effect.fnUntraced(function*(tx: Attempt, keys: ServerKeys) {
  const { rows } = yield* readSomeTimers(yield* readAgenda(tx, keys), tx.pageSize(SKEW_SCAN_ROWS), "last")
  const nowMillis = storeTimeMillis(tx.keyspace.backend, yield* Clock.Clock)
  return rows.flatMap(({ timer }) => {
    const occurrences = timer?.recurrence && toOccurrences(timer.recurrence)
    return timer && occurrences && exceedsClockSkew(occurrences, timer.due, nowMillis) ? [{ timer, occurrences }] : []
  })
})

/** Reschedules timers that a skewed clock has set too far ahead. Returns whether there were any. */
const rescheduleSkewedTimers = Effect.fnUntraced(function*(
  agenda: Agenda,
  keys: ServerKeys,
  rescheduleState: RescheduleState,
  warnings: Array<string>
): Effect.fn.Return<boolean> {
  const { tx } = agenda
  const now = tx.timeMillis
  if (Math.abs(now - rescheduleState.rescheduledMillis) < RESCHEDULE_INTERVAL_MILLIS) return false
  let count = 0
  let bytes = 0
  // `findSkewedTimers` reads only the timers with the latest due times. Rescheduling moves a timer to an earlier time,
  // so each iteration can find further timers.
  while (count < MAX_TIMERS_PER_TRANSACTION && bytes <= MAX_BYTES_PER_TRANSACTION) {
    const previousCount = count
    for (const { occurrences, timer } of yield* findSkewedTimers(tx, keys)) {
      const next = occurrences.next(now)
      const record = yield* agenda.findTimer(timer.id)
      if (next === undefined || !isStillPending(timer, record)) continue
      // The timer may fire again for times for which it has fired, and no two messages may have the same identity.
      const message = changeMessage(timer, ({ id }) => ({ id: id && deriveIdentity(id, "rescheduled") }))
      yield* reschedule(agenda, { ...timer, message }, record, next, MAX_TIMERS_PER_TRANSACTION + count)
      count++
      bytes += timer.message.length
      warnings.push(
        `timer "${timer.id}" was set by a skewed clock and has been rescheduled. It may fire again for times for ` +
          "which it has already fired. Synchronize the clocks of your machines"
      )
    }
    if (count === previousCount) break
  }
  if (count > 0) {
    tx.onCommit.push(() => {
      rescheduleState.rescheduledMillis = now
    })
  }
  return count > 0
})
