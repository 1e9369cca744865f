/**
 * Counts the pending jobs that are not due yet. Nothing is written when a job becomes due, so the count comes from a
 * histogram of the due times. Its buckets have several widths, and form a tree: each is split into `FANOUT` of the next
 * level.
 *
 * By analogy, the jobs due after 10:20 are those of the later minutes of this hour, plus those of the later hours of
 * this day, and so on.
 *
 * 1. The time after now is covered, once, by the later siblings of the current bucket of each level. A count reads
 *    those, and so at most `FANOUT` rows per level.
 * 2. Current and past buckets are never read again, and so are not kept up to date. A job is counted only in its
 *    buckets that have not begun, and the claim of a due job writes nothing here.
 * 3. The buckets are only added to, without a read, so they cause no conflicts. The cleaner deletes them when the
 *    bucket that contains them has ended (`maintenance/keyCleaner.ts`).
 * 4. A job that leaves before it is due writes a _note_, a row with its due time that sorts among the past buckets. The
 *    cleaner then deletes the narrow buckets of that time if they are empty. A job that is postponed again and again
 *    would otherwise leave empty buckets behind each time, until their time has passed.
 */
import * as Effect from "effect/Effect"
import { singleKeyRange } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import * as Key from "../../store/table/key.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import { JobType } from "../definition/layout.ts"
import type { JobScope } from "../definition/model.ts"

const FANOUT = 256

/** The widths of the buckets in milliseconds, by level: from 1 ms to 35 years. */
const WIDTHS = [0, 1, 2, 3, 4, 5].map((level) => FANOUT ** level)

/** The levels whose empty buckets are deleted early. The others have one row a minute, and a deletion would conflict often. */
const NARROW_LEVELS = [0, 1]

/** The first element of the key of a note, which is `[NOTE, 0, due time]`. */
const NOTE = 0

export const DelayCounts = Table.make(JobType, "delayed", {
  key: [Key.integer("end of the containing bucket"), Key.integer("level"), Key.integer("bucket")],
  value: Value.counter,
  about: "The number of pending jobs that are due in a span of time. A span of level n lasts 256^n ms. " +
    "A row whose end is 0 names a span that may have become empty."
})

export const WaitingJobCount = Table.make(JobType, "waiting-count", {
  key: [],
  value: Value.counter,
  about: "The number of jobs that wait for their parents."
})

/**
 * Returns the key of the bucket of a level that contains a time. It is `[end of the next wider bucket, level, bucket
 * number]`.
 */
const bucketAt = (millis: number, level: number): readonly [number, number, number] => {
  const outer = WIDTHS[level + 1]
  const end = outer === undefined ? Number.MAX_SAFE_INTEGER : (Math.floor(millis / outer) + 1) * outer
  return [end, level, Math.floor(millis / WIDTHS[level]!)]
}

/** Counts a job that enters the index of scheduled jobs, or with `-1` one that leaves it. */
export const countScheduled = ({ keys, tx }: JobScope, dueMillis: number, change: 1 | -1): void => {
  for (const [level, width] of WIDTHS.entries()) {
    if (Math.floor(dueMillis / width) <= Math.floor(tx.timeMillis / width)) return
    DelayCounts.of(keys).add(tx, bucketAt(dueMillis, level), change)
    if (level === 0 && change < 0) DelayCounts.of(keys).add(tx, [NOTE, 0, Math.floor(dueMillis)], 1)
  }
}

/** Deletes the empty buckets that the notes among some past rows name. */
export const clearEmptied = Effect.fnUntraced(function*(
  { keys, tx }: JobScope,
  rows: ReadonlyArray<{ readonly key: readonly [number, number, number] | undefined }>
) {
  const counts = DelayCounts.of(keys)
  const buckets = rows.flatMap(({ key }) =>
    key?.[0] === NOTE ? NARROW_LEVELS.map((level) => bucketAt(key[2], level)) : []
  )
  yield* tx.prefetch(() => buckets.map((bucket) => counts.pack(bucket)))
  for (const bucket of buckets) {
    if ((yield* counts.get(tx, bucket, "snapshot")) !== 0) continue
    tx.addReadConflict(singleKeyRange(counts.pack(bucket)))
    counts.clear(tx, bucket)
  }
})

/** Returns the number of jobs that are scheduled for later or wait for parents, with snapshot reads. */
export const countDelayed = ({ keys, tx }: JobScope): Effect.Effect<number> => {
  const sumLater = (level: number) => {
    const current = bucketAt(tx.timeMillis, level)
    const later = DelayCounts.of(keys).range(tx, { within: [current[0], level], after: current, snapshot: true })
    return Effect.mapEager(later, (rows) => rows.reduce((sum, { value = 0 }) => sum + value, 0))
  }
  return Effect.map(
    allReads([WaitingJobCount.of(keys).get(tx, [], "snapshot"), ...WIDTHS.map((_, level) => sumLater(level))]),
    (counts) => counts.reduce<number>((sum, count = 0) => sum + count, 0)
  )
}
