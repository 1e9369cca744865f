/**
 * How many runs began lately, of a type or of a key: for limits over a window of time that hold over all processes.
 *
 * 1. The runs that began within the window are written down with their times, and are read for conflict by who begins
 *    one: no window of that length ever has more than the limit, by the clocks of those who take jobs.
 * 2. A job of a full key gets the next slot: it is due again at that time, so that no look meets it before. Jobs of the
 *    key that come later get later slots: none overtakes another one.
 * 3. What is written of a key is cleared by who takes jobs when its window is over: keys may be as many as jobs, so as much
 *    is cleared as is written, and more.
 * 4. What was written by a clock that is further ahead than a window says nothing: that clock was wrong, or this one is.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import type { JobScope, Rate } from "../definition/model.ts"
import type { StoredJobRow } from "./row.ts"

/** So many keys whose window is over one transaction clears besides as many as it has written of. */
const EXTRA_CLEARS_PER_TRANSACTION = 16

const EMPTY = new Uint8Array(0)

interface RateLog {
  /** When runs began, within the window, the oldest first. */
  readonly starts: ReadonlyArray<number>
  /** The latest slots that were given, all to come. */
  readonly slots: ReadonlyArray<number>
}

const decodeTimes = (value: unknown): ReadonlyArray<number> =>
  Array.isArray(value) ? value.filter((time) => Number.isSafeInteger(time)).sort((a, b) => a - b) : []

const readLog = ({ tx }: JobScope, logKey: Uint8Array, { windowMillis }: Rate): Effect.Effect<RateLog> =>
  Effect.map(tx.get(logKey), (bytes) => {
    const unpacked = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
    const [starts, slots, writtenAt] = Array.isArray(unpacked) ? unpacked : []
    const now = tx.timeMillis
    return {
      starts: decodeTimes(starts).filter((time) => time > now - windowMillis && time <= now + windowMillis),
      slots: writtenAt > now + windowMillis ? [] : decodeTimes(slots).filter((time) => time > now)
    }
  })

/** When the first of so many starts leaves the window, of which one more would be too many. */
const nextFreeTime = (times: ReadonlyArray<number>, { limit, windowMillis }: Rate): number =>
  times[times.length - limit]! + windowMillis

/** How many runs of the type may begin now, and when the next one may if that is none. */
export interface RateAllowance {
  readonly jobs: number
  readonly nextAt: number
}

export const readAllowance = (jobScope: JobScope, rate: Rate): Effect.Effect<RateAllowance> =>
  Effect.map(readLog(jobScope, jobScope.keys.rate, rate), ({ starts }) => {
    const jobs = Math.max(0, rate.limit - starts.length)
    return { jobs, nextAt: jobs > 0 ? Infinity : nextFreeTime(starts, rate) }
  })

/** So many runs of the type begin in this transaction, for which `allowed` had room. */
export const recordStarts = (jobScope: JobScope, rate: Rate, jobs: number): Effect.Effect<void> =>
  Effect.map(readLog(jobScope, jobScope.keys.rate, rate), ({ starts }) => {
    const now = jobScope.tx.timeMillis
    jobScope.tx.set(jobScope.keys.rate, packValue([[...starts, ...Array.from({ length: jobs }, () => now)], [], now]))
  })

/** A run of a key begins now, or its job gets the slot that is given (2). */
export const startOrReserveSlot = (
  jobScope: JobScope,
  rate: Rate,
  concurrencyKey: Tuple.Element,
  { hasSlot }: StoredJobRow
): Effect.Effect<number | undefined> => {
  const logKey = jobScope.keys.rateLog(concurrencyKey)
  return Effect.map(readLog(jobScope, logKey, rate), ({ slots, starts }) => {
    const now = jobScope.tx.timeMillis
    const hasCapacity = starts.length < rate.limit
    if (hasCapacity && (hasSlot || slots.length === 0)) {
      writeLog(jobScope, rate, concurrencyKey, logKey, { starts: [...starts, now], slots })
      return undefined
    }
    // who had a slot and came late to it, or whose run was handed back, is first of those who wait
    const occupied = hasSlot ? starts : [...starts, ...slots].sort((a, b) => a - b)
    const slot = Math.max(now + 1, occupied.length < rate.limit ? slots.at(-1) ?? 0 : nextFreeTime(occupied, rate))
    if (!hasSlot) writeLog(jobScope, rate, concurrencyKey, logKey, { starts, slots: [...slots, slot].slice(-rate.limit) })
    return slot
  })
}

const writeLog = ({ keys, tx }: JobScope, rate: Rate, concurrencyKey: Tuple.Element, logKey: Uint8Array, log: RateLog): void => {
  tx.set(logKey, packValue([log.starts, log.slots, tx.timeMillis]))
  const last = Math.max(...log.starts, ...log.slots)
  tx.set(keys.rateExpiry(last + rate.windowMillis, concurrencyKey), EMPTY)
}

/** Clears what is written of keys whose window is over, by who has written of so many (3). */
export const clearExpiredLogs = Effect.fnUntraced(function*(jobScope: JobScope, rate: Rate, writeCount: number) {
  const { keys, tx } = jobScope
  const { begin } = Tuple.range([], keys.rateExpiries)
  const end = Tuple.pack([tx.timeMillis], keys.rateExpiries)
  const expired = yield* tx.getRange(begin, end, { limit: EXTRA_CLEARS_PER_TRANSACTION + writeCount, snapshot: true })
  const logs = expired.flatMap((entry) => {
    tx.clear(entry.key)
    const concurrencyKey = keys.lastElement(entry.key, keys.rateExpiries)
    return concurrencyKey === undefined ? [] : [keys.rateLog(concurrencyKey)]
  })
  yield* tx.prefetch(() => logs)
  for (const logKey of logs) {
    const { slots, starts } = yield* readLog(jobScope, logKey, rate)
    if (slots.length + starts.length === 0) tx.clear(logKey)
  }
})
