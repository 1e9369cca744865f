/**
 * Sliding-window rate limits for a job type or a concurrency key, enforced across all processes.
 *
 * 1. A rate log stores the start time of every attempt in the window, and a claim reads it with a read conflict. No
 *    window therefore contains more starts than the limit, as measured by the clocks of the claiming processes.
 * 2. When a key is at its limit, its job reserves the next free slot and is rescheduled for that time, so claims do not
 *    scan it before then. Later jobs of the key get later slots, which preserves their order.
 * 3. Claims delete the rate logs of concurrency keys whose window has passed. Every job can have a different key, so a
 *    claim is allowed to delete more logs than it writes. Expired logs therefore do not accumulate.
 * 4. Entries written by a clock that is more than one window ahead are ignored, because one of the two clocks is wrong.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import type { JobScope, Rate } from "../definition/model.ts"
import type { StoredJobRow } from "./row.ts"

/** Number of expired logs that a transaction may clear in addition to one for each log that it writes. */
const EXTRA_CLEARS_PER_TRANSACTION = 16

const EMPTY = new Uint8Array(0)

interface RateLog {
  /** Start times within the window, oldest first. */
  readonly starts: ReadonlyArray<number>
  /** The most recently reserved slots. A slot is a future time at which a rescheduled job may start (invariant 2). */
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

/** Returns the earliest time at which another start is allowed. `times` is sorted and has at least `limit` entries. */
const nextFreeTime = (times: ReadonlyArray<number>, { limit, windowMillis }: Rate): number =>
  times[times.length - limit]! + windowMillis

/** The number of jobs of a type that may start now and, if that is zero, the time at which the next job may start. */
export interface RateAllowance {
  readonly jobs: number
  readonly nextAt: number
}

export const readAllowance = (jobScope: JobScope, rate: Rate): Effect.Effect<RateAllowance> =>
  Effect.map(readLog(jobScope, jobScope.keys.rate, rate), ({ starts }) => {
    const jobs = Math.max(0, rate.limit - starts.length)
    return { jobs, nextAt: jobs > 0 ? Infinity : nextFreeTime(starts, rate) }
  })

/** Records `jobs` starts in the type's log. The caller must have checked `readAllowance`. */
export const recordStarts = (jobScope: JobScope, rate: Rate, jobs: number): Effect.Effect<void> =>
  Effect.map(readLog(jobScope, jobScope.keys.rate, rate), ({ starts }) => {
    const now = jobScope.tx.timeMillis
    jobScope.tx.set(jobScope.keys.rate, packValue([[...starts, ...Array.from({ length: jobs }, () => now)], [], now]))
  })

/**
 * Records a start for a concurrency key and returns `undefined`. If the job may not start yet, returns the time of its
 * slot instead (invariant 2).
 */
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
    // A job that already had a slot has missed it or was released. It goes ahead of the other jobs with reserved slots,
    // so only actual starts can delay it.
    const occupied = hasSlot ? starts : [...starts, ...slots].sort((a, b) => a - b)
    const slot = Math.max(now + 1, occupied.length < rate.limit ? slots.at(-1) ?? 0 : nextFreeTime(occupied, rate))
    if (!hasSlot) {
      writeLog(jobScope, rate, concurrencyKey, logKey, { starts, slots: [...slots, slot].slice(-rate.limit) })
    }
    return slot
  })
}

const writeLog = (
  { keys, tx }: JobScope,
  rate: Rate,
  concurrencyKey: Tuple.Element,
  logKey: Uint8Array,
  log: RateLog
): void => {
  tx.set(logKey, packValue([log.starts, log.slots, tx.timeMillis]))
  const last = Math.max(...log.starts, ...log.slots)
  tx.set(keys.rateExpiry(last + rate.windowMillis, concurrencyKey), EMPTY)
}

/**
 * Clears the logs of concurrency keys whose window has passed (invariant 3). `writeCount` is the number of logs that
 * this transaction wrote.
 */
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
