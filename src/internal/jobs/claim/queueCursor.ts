/**
 * Gives a claim, the transaction that leases jobs to a worker, the due jobs of one queue in the order in which they
 * should start: by priority, and then by due time. One range read cannot do that, because the jobs are in two indexes,
 * which the cursor merges:
 *
 * - `Immediate` has the jobs that were added without a delay, in the order of their commits. They are always due.
 * - `Scheduled` has the others, in the order of their due times.
 *
 * Each concurrency key has a queue, and so have the jobs without one. A queue has separate _lanes_, such as new and
 * retried jobs, so that one kind cannot starve another. The claim picks the lane. A _level_ is the jobs of one priority
 * in one lane.
 *
 * The cursor's reads cause no conflicts, so that looking at a queue does not conflict with its producers.
 *
 * Owner: one claim, which discards the cursor when its transaction ends.
 */
import * as Arr from "effect/Array"
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { RangeRead } from "../../store/transaction/cache/reads.ts"
import { type Lane, LANES } from "../definition/lanes.ts"
import {
  Immediate,
  isSameLevel,
  type JobKeys,
  type Level,
  levelColumns,
  type Position,
  queueColumns,
  Scheduled,
  toPosition
} from "../definition/layout.ts"
import { compareClaimOrder, type JobScope } from "../definition/model.ts"
import type { JobIndex } from "../storage/indexes.ts"

export interface QueueEntry extends Position {
  readonly key: Uint8Array
}

/** A key range of one lane whose entries are already in claim order. */
interface SortedRange {
  readonly index: JobIndex
  readonly lane: Lane
  begin: Uint8Array
  readonly end: Uint8Array
  /** The buffered entries. Those before `offset` have been consumed. */
  entries: Array<QueueEntry>
  offset: number
  isDone: boolean
}

const makeRange = (index: JobIndex, lane: Lane, { begin, end }: Tuple.KeyRange): SortedRange => ({
  index,
  lane,
  begin,
  end,
  entries: [],
  offset: 0,
  isDone: false
})

const queueIndexes = (keys: JobKeys): ReadonlyArray<JobIndex> => [Immediate.of(keys), Scheduled.of(keys)]

/** Returns the reads with which a cursor begins. */
export const firstReads = (
  keys: JobKeys,
  concurrencyKey: Tuple.Element | undefined,
  limit: number
): ReadonlyArray<RangeRead> =>
  queueIndexes(keys).map((index) => ({
    ...index.bounds({ within: queueColumns(concurrencyKey) }),
    limit,
    reverse: false
  }))

/**
 * Returns the store key at which the next lower priority begins. The first four columns of `key` name its queue and
 * level: whether it has a concurrency key, that key, the lane and the negated priority.
 */
const nextPriorityStart = (index: JobIndex, key: Tuple.Tuple): Uint8Array =>
  index.bounds({ within: key.slice(0, 4) }).end

/** Returns the first entry of each level in use in one index of a queue, at the cost of one read each. */
const readLevelsOf = Effect.fnUntraced(function*({ tx }: JobScope, index: JobIndex, queue: Tuple.Tuple) {
  const levels: Array<{ readonly index: JobIndex; readonly first: Position }> = []
  let { begin, end } = index.bounds({ within: queue })
  for (;;) {
    const [row] = yield* index.range(tx, { begin, end, limit: 1, snapshot: true })
    if (row === undefined) return levels
    const first: Position | undefined = row.key && toPosition(row.key)
    begin = first === undefined ? keyAfter(row.rawKey) : nextPriorityStart(index, row.key)
    if (first !== undefined) levels.push({ index, first })
  }
})

/** Like `readLevelsOf`, for both indexes. */
export const readLevels = (jobScope: JobScope, concurrencyKey: Tuple.Element | undefined) =>
  Effect.map(
    allReads(queueIndexes(jobScope.keys).map((index) => readLevelsOf(jobScope, index, queueColumns(concurrencyKey)))),
    (levels) => levels.flat()
  )

/**
 * Lowers the due times of immediate jobs, so that none is due later than one of the same priority that was committed
 * after it. Otherwise a producer whose clock is ahead would let scheduled jobs overtake its job and all behind it.
 */
const clampDueTimes = (entries: Array<QueueEntry>): Array<QueueEntry> => {
  for (let i = entries.length - 2; i >= 0; i--) {
    const entry = entries[i]!
    const { priority, scheduledAt } = entries[i + 1]!
    if (priority === entry.priority && scheduledAt < entry.scheduledAt) entries[i] = { ...entry, scheduledAt }
  }
  return entries
}

/** Returns whether the range's next entry, or its end, is known without another read. */
const hasKnownHead = ({ entries, isDone, offset }: SortedRange): boolean => isDone || offset < entries.length

const overlaps = (a: Tuple.KeyRange, b: Tuple.KeyRange): boolean =>
  Tuple.compareBytes(a.begin, b.end) < 0 && Tuple.compareBytes(b.begin, a.end) < 0

type Page = ReadonlyArray<{ readonly key: Uint8Array }>

export class QueueCursor {
  /** For each level that has one, the first scheduled job that is not due. */
  readonly laterEntries: Array<QueueEntry> = []
  readonly #jobScope: JobScope
  readonly #queue: Tuple.Tuple
  readonly #fixedDueAt: number | undefined
  /** The ranges that may have entries. It is `undefined` before the first `fill`. */
  #ranges: ReadonlyArray<SortedRange> | undefined
  /** The entries that `spread` has taken out of the ranges. They precede the other entries of their lane. */
  #reordered: Map<Lane, Array<QueueEntry>> | undefined
  /** The levels with a due job that the claim leaves in the queue. */
  readonly #levelsWithUnclaimedJobs: Array<Level> = []

  /**
   * Creates a cursor over the jobs that are due by `fixedDueAt`, the `maxScheduledTime` that a caller gave to `accept`.
   * Without it, all immediate jobs are due, and scheduled jobs are compared with the current time.
   */
  constructor(jobScope: JobScope, concurrencyKey: Tuple.Element | undefined, fixedDueAt: number | undefined) {
    this.#jobScope = jobScope
    this.#queue = queueColumns(concurrencyKey)
    this.#fixedDueAt = fixedDueAt
  }

  /** Whether `fill` must be called before the next `head`. */
  get needsFill(): boolean {
    return this.#ranges === undefined || !this.#ranges.every(hasKnownHead)
  }

  /** The time at which the next job becomes due, or `Infinity` if none is known. */
  get nextDueAt(): number {
    return Math.min(...this.laterEntries.map(({ scheduledAt }) => scheduledAt))
  }

  /** Refills each empty buffer, reading `limit` entries at a time. */
  fill(limit: number): Effect.Effect<void> {
    return Effect.flatMapEager(
      this.#ranges === undefined ? this.#findRanges(limit) : Effect.succeed(this.#ranges),
      (ranges) => {
        this.#ranges = ranges
        return Effect.asVoid(allReads(ranges.map((range) => this.#read(range, limit))))
      }
    )
  }

  /** Returns the next due entry of a lane. */
  head(lane: Lane): QueueEntry | undefined {
    return this.#reordered?.get(lane)?.[0] ?? this.#storedHead(lane)
  }

  /** Advances the cursor past the result of `head`. */
  advance(head: QueueEntry): void {
    if (this.#reordered?.get(head.lane)?.shift() === undefined) this.#consume(head)
  }

  /** Records that a due job which the cursor has passed stays in the queue, so that its level is not exhausted. */
  leave(level: Level): void {
    if (!this.#levelsWithUnclaimedJobs.some((other) => isSameLevel(other, level))) {
      this.#levelsWithUnclaimedJobs.push(level)
    }
  }

  /** Returns whether the cursor has shown that no due job remains in a level. */
  isExhausted(level: Level): boolean {
    const isOfLevel = (other: Level) => isSameLevel(other, level)
    if (this.#levelsWithUnclaimedJobs.some(isOfLevel) || this.#reordered?.get(level.lane)?.some(isOfLevel)) return false
    return this.#ranges!.every((range) => {
      if (range.lane !== level.lane) return true
      if (range.entries.slice(range.offset).some(isOfLevel)) return false
      return range.isDone || !overlaps(range, this.#boundsOf(range.index, level))
    })
  }

  /** Makes the transaction conflict with whatever changes the due jobs of an exhausted level, or its next job. */
  addReadConflicts(level: Level): void {
    const { keys, tx } = this.#jobScope
    const next = this.laterEntries.find((entry) => isSameLevel(entry, level))
    const scheduled = this.#boundsOf(Scheduled.of(keys), level)
    tx.addReadConflict(this.#boundsOf(Immediate.of(keys), level))
    tx.addReadConflict(next === undefined ? scheduled : { begin: scheduled.begin, end: keyAfter(next.key) })
  }

  /**
   * Makes each lane start at a random batch among its first `count` entries of one priority, and wrap around, so that
   * competing processes claim different jobs. `random` is between 0 and 1.
   */
  spread(count: number, batchSize: number, random: number): void {
    this.#reordered = new Map()
    for (const lane of LANES) {
      const candidates: Array<QueueEntry> = []
      while (candidates.length < count && this.#ranges!.every((range) => range.lane !== lane || hasKnownHead(range))) {
        const head = this.#storedHead(lane)
        if (head === undefined || head.priority !== (candidates[0] ?? head).priority) break
        this.#consume(head)
        candidates.push(head)
      }
      const batchCount = Math.floor(candidates.length / batchSize)
      const offset = batchSize * Math.floor(random * batchCount)
      this.#reordered.set(lane, [...candidates.slice(offset), ...candidates.slice(0, offset)])
    }
  }

  // --- internal ---

  #boundsOf(index: JobIndex, level: Level): Tuple.KeyRange {
    return index.bounds({ within: [...this.#queue, ...levelColumns(level)] })
  }

  #storedHead(lane: Lane): QueueEntry | undefined {
    let first: QueueEntry | undefined
    for (const range of this.#ranges!) {
      const entry = range.entries[range.offset]
      if (range.lane !== lane || entry === undefined) continue
      if (first === undefined || compareClaimOrder(entry, first) < 0) first = entry
    }
    return first
  }

  #consume(head: QueueEntry): void {
    const range = this.#ranges!.find(({ entries, offset }) => entries[offset] === head)!
    range.offset++
  }

  #findRanges(limit: number): Effect.Effect<ReadonlyArray<SortedRange>> {
    const reads = queueIndexes(this.#jobScope.keys).map((index) => this.#readLanes(index, limit))
    return Effect.mapEager(allReads(reads), Arr.flatten)
  }

  /** Divides the first page of an index among its lanes. Only the lanes beyond a full page then need reads of their own. */
  #readLanes(index: JobIndex, limit: number): Effect.Effect<ReadonlyArray<SortedRange>> {
    const { begin, end } = index.bounds({ within: this.#queue })
    return Effect.mapEager(this.#jobScope.tx.getRange(begin, end, { limit, snapshot: true }), (page) => {
      if (page.length === 0) return []
      let rest: Page = page
      return LANES.flatMap((lane, number) => {
        const range = makeRange(index, lane, index.bounds({ within: [...this.#queue, number] }))
        const [own, later] = Arr.span(rest, ({ key }) => Tuple.compareBytes(key, range.end) < 0)
        rest = later
        const isLastPage = page.length < limit || later.length > 0
        if (own.length > 0) this.#buffer(range, own, isLastPage)
        return own.length === 0 && isLastPage ? [] : [range]
      })
    })
  }

  /** Reads pages of a range until it has a buffered entry or is exhausted. */
  #read(range: SortedRange, limit: number): Effect.Effect<void> {
    if (hasKnownHead(range)) return Effect.void
    return Effect.flatMapEager(
      this.#jobScope.tx.getRange(range.begin, range.end, { limit, snapshot: true }),
      (page) => {
        this.#buffer(range, page, page.length < limit)
        return hasKnownHead(range) ? Effect.void : Effect.suspend(() => this.#read(range, limit))
      }
    )
  }

  /** Buffers the due entries of a page. After a scheduled job that is not due, it skips to the next priority. */
  #buffer(range: SortedRange, page: Page, isLastPage: boolean): void {
    const { index, lane } = range
    const now = this.#jobScope.tx.timeMillis
    const isScheduled = index.table === Scheduled
    const dueAt = this.#fixedDueAt ?? (isScheduled ? now : Infinity)
    const entries: Array<QueueEntry> = []
    let skipUntil: Uint8Array | undefined
    for (const { key } of page) {
      if (skipUntil !== undefined && Tuple.compareBytes(key, skipUntil) < 0) continue
      skipUntil = undefined
      const elements = index.unpack(key)
      if (elements === undefined) continue
      const { id, priority, scheduledAt } = toPosition(elements)
      const entry = { key, lane, priority, scheduledAt, id }
      if (scheduledAt <= dueAt) {
        entries.push(entry)
        continue
      }
      // Only `fixedDueAt` excludes this job. Other claims can take it, so its level must not count as exhausted.
      if (!isScheduled || scheduledAt <= now) this.leave(entry)
      else this.laterEntries.push(entry)
      if (isScheduled) skipUntil = nextPriorityStart(index, elements)
    }
    range.entries = isScheduled ? entries : clampDueTimes(entries)
    range.offset = 0
    range.begin = isLastPage ? range.end : skipUntil ?? keyAfter(page.at(-1)!.key)
    range.isDone = Tuple.compareBytes(range.begin, range.end) >= 0
  }
}
