/**
 * A cursor over the due jobs of the pending queue, in claim order. It merges two indexes by priority and due time:
 * immediate jobs, which are stored by read version, and scheduled jobs, which are stored by due time.
 *
 * Immediate jobs are always due, so clocks affect only how the two indexes interleave. If an immediate job has a later
 * due time than a job of the same priority that was committed after it, the cursor uses the earlier time for both. A
 * producer whose clock is ahead therefore delays neither its own job nor the jobs behind it.
 *
 * With aging, a job's effective priority rises while it waits. Each priority is then read as a separate range, and the
 * ranges are merged by effective priority.
 *
 * Owner: one scan, which discards the cursor when its transaction ends.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { Immediate, type JobKeys, type Position, Scheduled, toPosition } from "../definition/layout.ts"
import { compareClaimOrder, type JobScope } from "../definition/model.ts"
import type { JobIndex } from "../storage/indexes.ts"

/** An entry of the pending queue. */
export interface PendingEntry {
  readonly key: Uint8Array
  readonly position: Position
}

/** A key range of the queue whose entries are already in claim order. */
interface SortedRange {
  readonly index: JobIndex
  begin: Uint8Array
  readonly end: Uint8Array
  /** Whether the range holds scheduled jobs rather than immediate jobs. */
  readonly isScheduled: boolean
  /** The buffered entries. Those before `offset` have been consumed. */
  entries: Array<PendingEntry>
  offset: number
  isDone: boolean
}

const makeRange = (index: JobIndex, { begin, end }: Tuple.KeyRange): SortedRange => ({
  index,
  begin,
  end,
  isScheduled: index.table === Scheduled,
  entries: [],
  offset: 0,
  isDone: false
})

const queueIndexes = (keys: JobKeys): ReadonlyArray<JobIndex> => [Immediate.of(keys), Scheduled.of(keys)]

/** Returns the first key of the next lower priority. */
const nextPriorityStart = (index: JobIndex, { priority }: Position): Uint8Array => index.pack([1 - priority])

/** Returns the first entry and the range of each priority in use in either index, at the cost of one read each. */
const readPriorities = Effect.fnUntraced(function*({ keys, tx }: JobScope) {
  const priorities: Array<Tuple.KeyRange & { readonly index: JobIndex; readonly first: Position }> = []
  for (const index of queueIndexes(keys)) {
    for (let begin: Uint8Array | undefined;;) {
      const [row] = yield* index.range(tx, { begin, limit: 1, snapshot: true })
      if (row === undefined) break
      const first: Position | undefined = row.key && toPosition(row.key)
      begin = first === undefined ? Bytes.keyAfter(row.rawKey) : nextPriorityStart(index, first)
      if (first !== undefined) priorities.push({ index, first, begin: row.rawKey, end: begin })
    }
  }
  return priorities
})

/** Returns the earliest due time among the first jobs of each priority, or `Infinity` if the queue is empty. */
export const earliestDueTime = (jobScope: JobScope): Effect.Effect<number> =>
  Effect.map(readPriorities(jobScope), (priorities) => Math.min(...priorities.map(({ first }) => first.scheduledAt)))

/**
 * Lowers the due times of immediate jobs, so that no job is due later than a job of the same priority that follows it
 * in the queue.
 */
const clampDueTimes = (entries: ReadonlyArray<PendingEntry>): Array<PendingEntry> => {
  const corrected = [...entries]
  for (let i = corrected.length - 2; i >= 0; i--) {
    const { key, position } = corrected[i]!
    const { priority, scheduledAt } = corrected[i + 1]!.position
    if (priority === position.priority && scheduledAt < position.scheduledAt) {
      corrected[i] = { key, position: { ...position, scheduledAt } }
    }
  }
  return corrected
}

export class PendingCursor {
  /** The time at which the next job becomes due, or `Infinity` if none is known. */
  nextDueAt = Infinity
  readonly #jobScope: JobScope
  readonly #dueAt: number
  readonly #hasFixedDueTime: boolean
  readonly #compare: (a: Position, b: Position) => number
  /** With aging, this is `undefined` until the first `fill` has found the priorities in use. */
  #ranges: ReadonlyArray<SortedRange> | undefined

  /**
   * Creates a cursor over the jobs that are due by `dueAt`. Normally `dueAt` is the current time and filters only
   * scheduled jobs. If `hasFixedDueTime` is set, the caller chose `dueAt`, and it filters immediate jobs too.
   */
  constructor(jobScope: JobScope, dueAt: number, hasFixedDueTime: boolean) {
    const { keys, model } = jobScope
    this.#jobScope = jobScope
    this.#dueAt = dueAt
    this.#hasFixedDueTime = hasFixedDueTime
    this.#compare = compareClaimOrder(model)
    if (model.agingMillis !== Infinity) return
    this.#ranges = queueIndexes(keys).map((index) => makeRange(index, index.bounds()))
  }

  /** Whether `fill` must be called before the next `shift`. */
  get needsFill(): boolean {
    return this.#ranges === undefined ||
      this.#ranges.some(({ offset, entries, isDone }) => !isDone && offset === entries.length)
  }

  /** Refills each empty buffer, reading `limit` entries at a time. */
  fill(limit: number): Effect.Effect<void> {
    return Effect.flatMap(
      this.#ranges === undefined
        ? Effect.map(readPriorities(this.#jobScope), (all) => all.map((range) => makeRange(range.index, range)))
        : Effect.succeed(this.#ranges),
      (ranges) => Effect.asVoid(allReads((this.#ranges = ranges).map((range) => this.#read(range, limit))))
    )
  }

  /** Returns the next entry and advances the cursor. Returns `undefined` at the end. */
  shift(): PendingEntry | undefined {
    let first: SortedRange | undefined
    for (const range of this.#ranges ?? []) {
      const entry = range.entries[range.offset]
      if (entry === undefined) continue
      if (first === undefined || this.#compare(entry.position, first.entries[first.offset]!.position) < 0) first = range
    }
    return first?.entries[first.offset++]
  }

  /** Returns the next `limit` buffered entries that match `predicate`, without advancing the cursor. */
  upcoming(limit: number, predicate: (entry: PendingEntry) => boolean): ReadonlyArray<PendingEntry> {
    const remaining = (this.#ranges ?? []).map(({ offset, entries }) =>
      entries.slice(offset).filter(predicate).slice(0, limit)
    )
    return remaining.flat().sort((a, b) => this.#compare(a.position, b.position)).slice(0, limit)
  }

  // --- internal ---

  /** Reads pages of a range until it has a buffered entry or is exhausted. */
  #read(range: SortedRange, limit: number): Effect.Effect<void> {
    const isReady = () => range.isDone || range.offset < range.entries.length
    if (isReady()) return Effect.void
    return Effect.flatMapEager(
      this.#jobScope.tx.getRange(range.begin, range.end, { limit, snapshot: true }),
      (page) => {
        range.entries = []
        range.offset = 0
        range.begin = this.#bufferDueEntries(range, page) ??
          (page.length < limit ? range.end : Bytes.keyAfter(page.at(-1)!.key))
        range.isDone = Tuple.compareBytes(range.begin, range.end) >= 0
        if (!range.isScheduled) range.entries = clampDueTimes(range.entries)
        return isReady() ? Effect.void : Effect.suspend(() => this.#read(range, limit))
      }
    )
  }

  /**
   * Buffers the due entries of a page. At the first scheduled job that is not due, stops and returns the start key of
   * the next priority.
   */
  #bufferDueEntries(range: SortedRange, page: ReadonlyArray<{ readonly key: Uint8Array }>): Uint8Array | undefined {
    const { index, isScheduled } = range
    for (const { key } of page) {
      const elements = index.unpack(key)
      if (elements === undefined) continue
      const position = toPosition(elements)
      if (position.scheduledAt <= this.#dueAt || (!isScheduled && !this.#hasFixedDueTime)) {
        range.entries.push({ key, position })
      } else if (isScheduled) {
        this.nextDueAt = Math.min(this.nextDueAt, position.scheduledAt)
        return nextPriorityStart(index, position)
      }
    }
    return undefined
  }
}
