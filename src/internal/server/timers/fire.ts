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
import { ticksOf } from "./options.ts"
import * as Rows from "./storage.ts"

/** Timers that one transaction sends, and the bytes of their messages: what a batch has room for beside a state. */
const SENT_LIMIT = 500
const SENT_LIMIT_BYTES = 1_000_000

/** What a key that is taken away counts in its transaction. */
const SWEPT_BYTES = 2_000

/** Rows that the first read of a look asks for: most servers have fewer, and need no other. */
const FIRST_ROWS = 4

/** Rows that a look reads where there are more. */
const PAGE_ROWS = 600

/** A tick that is later than this is a missed one, for timers that skip those. */
const LATE_MILLIS = 60_000

/** Rows at the far end that are looked at for times of wrong clocks. */
const FAR_ROWS = 20

/** Between two times that one who runs a server begins its timers anew (3). */
const ANEW_MILLIS = 60_000

/** What one who runs a server keeps from look to look. */
interface Memory {
  rescheduledMillis: number
}

/** What a look at the timers came to. */
export interface Looked {
  /** How many it sent, or took away. */
  readonly done: number
  /** About how many bytes it writes. */
  readonly bytes: number
  /** When there will be something to send; `Infinity` when there is no timer. */
  readonly dueMillis: number
  /** When there will be a key to take away. */
  readonly keysDueMillis: number
}

/** The first timer of a server, as far as one row says what it is. */
export const firstTimer = (tx: Attempt, keys: ServerKeys): Effect.Effect<Rows.Row | undefined> => {
  const { begin, end } = Tuple.range([], keys.timers)
  return Effect.map(tx.getRange(begin, end, { limit: 1 }), (rows) => Rows.assemble(keys, rows, true)[0])
}

const firstDue = (tx: Attempt, keys: ServerKeys): Effect.Effect<number> =>
  Effect.map(firstTimer(tx, keys), (row) => row === undefined ? Infinity : row.due)

/** The first timers of a server; all of them where they are few. */
interface First {
  readonly rows: ReadonlyArray<Rows.Row>
  readonly areAll: boolean
}

const firstTimers = (tx: Attempt, keys: ServerKeys): Effect.Effect<First> => {
  const { begin, end } = Tuple.range([], keys.timers)
  return Effect.mapEager(
    tx.getRange(begin, end, { limit: FIRST_ROWS }),
    (rows) => ({ rows: Rows.assemble(keys, rows, true), areAll: rows.length < FIRST_ROWS })
  )
}

/**
 * Sends what is due, and says when there will be something. Keys of messages whose time is over go at the same look: of a
 * started server when its head says that it has met some (`isKeyed`), of a hosted one when the index wakes it for more than
 * its timers.
 */
export const fire = Effect.fnUntraced(function*(
  server: Pick<ServerInstance, "definition" | "keys" | "name">,
  tx: Attempt,
  isKeyed: boolean,
  memory: Memory = { rescheduledMillis: -Infinity }
): Effect.fn.Return<Looked> {
  const { keys } = server
  const problems: Array<string> = []
  const found = yield* firstTimers(tx, keys)
  const first = found.rows[0]?.due ?? Infinity
  const { bytes, done, dueMillis: left } = first <= tx.timeMillis
    ? yield* sendDue(tx, keys, found, problems)
    : { bytes: 0, done: 0, dueMillis: first }
  const isOther = done === 0 && first < Infinity && (yield* farOnes(server, tx, memory, problems))
  const dueMillis = isOther || left === undefined ? yield* firstDue(tx, keys) : left
  if (done > 0 && dueMillis === Infinity) tx.clear(keys.timerCount)
  const { hosted } = server.definition
  const known = hosted ? decodeAlarm(yield* tx.get(keys.alarm)) : undefined
  const looks = hosted ? known !== undefined && (known !== dueMillis || done > 0) : isKeyed
  const swept = looks ? yield* sweep(tx, keys) : { sweptCount: 0, dueMillis: Infinity }
  if (hosted) wake(tx, keys, known, Math.min(dueMillis, swept.dueMillis))
  for (const problem of problems) {
    yield* logWarning(`${server.name}: ${problem}`)
  }
  return {
    bytes: bytes + swept.sweptCount * SWEPT_BYTES,
    done: done + swept.sweptCount,
    dueMillis,
    keysDueMillis: swept.dueMillis
  }
})

/** The timers that are due, as many as one look reads. */
const dueTimers = (tx: Attempt, keys: ServerKeys, { areAll, rows }: First) => {
  const now = tx.timeMillis
  if (areAll) return Effect.succeed(rows.filter(({ due }) => due <= now))
  const { begin } = Tuple.range([], keys.timers)
  const until = Tuple.pack([Math.floor(now) + 1], keys.timers)
  return Effect.map(
    tx.getRange(begin, until, { limit: PAGE_ROWS }),
    (found) => Rows.assemble(keys, found, found.length < PAGE_ROWS)
  )
}

/** What was sent, and when the next timer is due; `undefined` where that has to be read. */
type Sent = Pick<Looked, "bytes" | "done"> & { readonly dueMillis: number | undefined }

/** Sends the first of the timers that are due. */
const sendDue = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: ServerKeys,
  first: First,
  problems: Array<string>
): Effect.fn.Return<Sent> {
  const now = tx.timeMillis
  let bytes = 0
  let sent = 0
  let done = 0
  let dueMillis = first.rows.find(({ due }) => due > now)?.due ?? Infinity
  let isAll = first.areAll
  for (const { keys: pieces, timer } of yield* dueTimers(tx, keys, first)) {
    if (done >= SENT_LIMIT || bytes > SENT_LIMIT_BYTES) {
      isAll = false
      break
    }
    done++
    for (const key of pieces) tx.clear(key)
    if (timer === undefined) {
      problems.push("a timer could not be read and was taken away")
      continue
    }
    const held = Rows.decodeHeld(yield* tx.get(Rows.idKey(keys, timer.id)))
    if (held?.place === undefined || !Tuple.equalsBytes(held.mark, timer.mark)) continue
    bytes += timer.message.length
    const ticks = timer.recurrence && ticksOf(timer.recurrence)
    if (timer.recurrence !== undefined && ticks === undefined) {
      problems.push(`the schedule of the timer "${timer.id}" cannot be followed, it is sent for the last time`)
    }
    const tick = tickOf(timer, ticks, now)
    if (tick !== undefined) {
      sent++
      send(tx, keys, timer, tick)
    }
    const next = ticks?.next(now)
    if (next === undefined) {
      finish(tx, keys, timer, tick !== undefined)
      continue
    }
    yield* again(tx, keys, timer, next, done)
    dueMillis = Math.min(dueMillis, next)
  }
  if (sent > 0) keys.notify(tx)
  return { bytes, done, dueMillis: isAll ? dueMillis : undefined }
})

/** The tick that a due timer is sent for; `undefined` when all that it missed are skipped. */
const tickOf = (timer: Rows.Timer, ticks: RecurrenceRule | undefined, now: number): number | undefined => {
  if (timer.recurrence === undefined || ticks === undefined) return timer.due
  const latest = Math.max(timer.due, latestOccurrence(ticks, now, Math.max(1_000, now - timer.due)) ?? timer.due)
  return timer.recurrence.missed === "skip" && now - latest > LATE_MILLIS ? undefined : latest
}

/** Puts the message of a timer into the queue. */
const send = (tx: Attempt, keys: ServerKeys, timer: Rows.Timer, due: number): void => {
  const sentBy = { id: timer.id, due, generation: timer.mark }
  const message = Result.match(Envelopes.decode(timer.message), {
    // nobody can read it: it ends like any such message
    onFailure: () => timer.message,
    onSuccess: (envelope) => Envelopes.encode({ ...envelope, timer: sentBy, millis: tx.timeMillis })
  })
  Queue.push(tx, keys, message)
}

/** A timer has sent its last message: its mark stays until that is handled. */
const finish = (tx: Attempt, keys: ServerKeys, { id, mark }: Rows.Timer, isSent: boolean): void => {
  tx.add(keys.timerCount, Counters.MINUS_ONE)
  const key = Rows.idKey(keys, id)
  if (isSent) tx.set(key, Rows.encodeHeld({ mark, place: undefined }))
  else tx.clear(key)
}

/** Writes the next time of a timer that comes again, with the mark that it has. */
const again = (
  tx: Attempt,
  keys: ServerKeys,
  timer: Rows.Timer,
  due: number,
  index: number
): Effect.Effect<void> =>
  Effect.map(tx.readVersion, (version) => {
    const place = { due, version, index }
    Rows.write(tx, keys, { ...timer, ...place })
    tx.set(Rows.idKey(keys, timer.id), Rows.encodeHeld({ mark: timer.mark, place }))
  })

/** A timer that comes again, and the ticks that it has. */
interface Recurring {
  readonly timer: Rows.Timer
  readonly ticks: RecurrenceRule
}

/** The timers at the far end that a wrong clock has put further ahead than they can reach (3). */
export const beyondReach = (
  tx: Attempt,
  keys: ServerKeys
): Effect.Effect<ReadonlyArray<Recurring>> => {
  const { begin, end } = Tuple.range([], keys.timers)
  return Effect.map(
    tx.getRange(begin, end, { limit: FAR_ROWS, reverse: true, snapshot: true }),
    (found) =>
      Rows.assemble(keys, found.toReversed(), true).flatMap(({ timer }) => {
        const ticks = timer?.recurrence && ticksOf(timer.recurrence)
        const isBeyond = ticks !== undefined && exceedsClockSkew(ticks, timer!.due, tx.timeMillis)
        return isBeyond ? [{ timer: timer!, ticks }] : []
      })
  )
}

/** Begins timers anew that a wrong clock has put too far ahead (3). Succeeds with whether it did. */
const farOnes = Effect.fnUntraced(function*(
  { keys }: Pick<ServerInstance, "keys">,
  tx: Attempt,
  memory: Memory,
  problems: Array<string>
): Effect.fn.Return<boolean> {
  const now = tx.timeMillis
  if (Math.abs(now - memory.rescheduledMillis) < ANEW_MILLIS) return false
  let count = 0
  let bytes = 0
  // those that begin anew leave the far end to others
  for (let before = -1; before < count && count < SENT_LIMIT && bytes <= SENT_LIMIT_BYTES;) {
    before = count
    for (const { ticks, timer } of yield* beyondReach(tx, keys)) {
      const next = ticks.next(now)
      const held = Rows.decodeHeld(yield* tx.get(Rows.idKey(keys, timer.id)))
      if (next === undefined || held === undefined || !Tuple.equalsBytes(held.mark, timer.mark)) continue
      Rows.clear(tx, keys, timer, timer.mark)
      yield* again(tx, keys, timer, next, SENT_LIMIT + count++)
      bytes += timer.message.length
      problems.push(`the timer "${timer.id}" was set by a clock that was wrong, it begins anew`)
    }
  }
  if (count > 0) tx.onCommit.push(() => void (memory.rescheduledMillis = now))
  return count > 0
})

/** Moves the wake-up of a hosted server to its first timer, or the end of its first key. */
const wake = (tx: Attempt, keys: ServerKeys, known: number | undefined, dueMillis: number): void => {
  const due = dueMillis === Infinity ? undefined : dueMillis
  if (known !== due) moveAlarm(tx, keys, known, due)
}

/**
 * Whether a timer's message still counts: its timer has not been set again or cancelled since it was sent (rule T3). The
 * mark of a timer that comes no more goes with it.
 */
export const counts = (
  tx: Attempt,
  keys: ServerKeys,
  { id, generation }: NonNullable<Envelopes.Envelope["timer"]>
): Effect.Effect<boolean> => {
  // its handling has begun before: what was under a lock is not void
  if (generation === undefined) return Effect.succeed(true)
  const key = Rows.idKey(keys, id)
  return Effect.map(tx.get(key), (bytes) => {
    const held = Rows.decodeHeld(bytes)
    if (held === undefined || !Tuple.equalsBytes(held.mark, generation)) return false
    if (held.place === undefined) tx.clear(key)
    return true
  })
}
