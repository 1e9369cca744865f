/**
 * The pending queue as those who take jobs see it: jobs that were due at once when they came, in the order of their
 * commits, and jobs that are due at a time, by that time; the two are merged by priority and by when they were due. Which
 * jobs of the first kind are due needs no clock; the order of the two kinds among each other is as good as the clocks. A
 * job of the first kind was due no later than those that came after it: one creator whose clock is ahead holds up neither
 * his own job nor those behind it.
 *
 * Where priorities age, each of them is a sequence of its own, and they are merged by how urgent their jobs have become.
 *
 * Owner: one look, dropped with its transaction.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { allReads } from "../../runtime/eager.ts"
import type { Position } from "../definition/layout.ts"
import { compareClaimOrder, type JobScope } from "../definition/model.ts"

/** A job of the queue. */
export interface PendingEntry {
  readonly key: Uint8Array
  readonly position: Position
}

/** A part of the queue that is in its order. */
interface SortedRange {
  begin: Uint8Array
  readonly end: Uint8Array
  /** Whether its jobs are due at a time. */
  readonly isScheduled: boolean
  /** Entries that were read and not looked at. */
  entries: Array<PendingEntry>
  offset: number
  isDone: boolean
}

const makeRange = (begin: Uint8Array, end: Uint8Array, isScheduled: boolean): SortedRange => ({
  begin,
  end,
  isScheduled,
  entries: [],
  offset: 0,
  isDone: false
})

/** Jobs that were due at once, each due no later than those behind it of its priority. */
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
  /** When the next job will be due, `Infinity` if none is known. */
  nextDueAt = Infinity
  readonly #jobScope: JobScope
  readonly #dueAt: number
  readonly #isFixed: boolean
  readonly #compare: (a: Position, b: Position) => number
  /** Missing until it is known which priorities there are. */
  #ranges: ReadonlyArray<SortedRange> | undefined

  /** Jobs due up to `dueAt`: by the clock, or, if it is fixed, by what the jobs say. */
  constructor(jobScope: JobScope, dueAt: number, isFixed: boolean) {
    const { keys, model } = jobScope
    this.#jobScope = jobScope
    this.#dueAt = dueAt
    this.#isFixed = isFixed
    this.#compare = compareClaimOrder(model)
    if (model.agingMillis !== Infinity) return
    this.#ranges = [[keys.immediate, false], [keys.pending, true]].map(([prefix, isScheduled]) => {
      const { begin, end } = Tuple.range([], prefix as Uint8Array)
      return makeRange(begin, end, isScheduled as boolean)
    })
  }

  /** Whether more has to be read before the next entry is known. */
  get needsFill(): boolean {
    return this.#ranges === undefined ||
      this.#ranges.some(({ offset, entries, isDone }) => !isDone && offset === entries.length)
  }

  /** Reads on, so many entries of a source at a time. */
  fill(limit: number): Effect.Effect<void> {
    return Effect.flatMap(
      this.#ranges === undefined ? Effect.gen(() => this.#rangesByPriority()) : Effect.succeed(this.#ranges),
      (ranges) => Effect.asVoid(allReads((this.#ranges = ranges).map((range) => this.#read(range, limit))))
    )
  }

  /** The next entry, and the queue goes on behind it; `undefined` when there is none. */
  shift(): PendingEntry | undefined {
    let first: SortedRange | undefined
    for (const range of this.#ranges ?? []) {
      const entry = range.entries[range.offset]
      if (entry === undefined) continue
      if (first === undefined || this.#compare(entry.position, first.entries[first.offset]!.position) < 0) first = range
    }
    return first?.entries[first.offset++]
  }

  /** The entries that were read and not looked at, at most so many that `counts` accepts. */
  upcoming(limit: number, predicate: (entry: PendingEntry) => boolean): ReadonlyArray<PendingEntry> {
    const remaining = (this.#ranges ?? []).map(({ offset, entries }) => entries.slice(offset).filter(predicate).slice(0, limit))
    return remaining.flat().sort((a, b) => this.#compare(a.position, b.position)).slice(0, limit)
  }

  // --- internal ---

  /** A source for each priority that is in use: a read for each. */
  *#rangesByPriority(): Effect.fn.Return<ReadonlyArray<SortedRange>> {
    const { keys, tx } = this.#jobScope
    const ranges: Array<SortedRange> = []
    for (const prefix of [keys.immediate, keys.pending]) {
      const isScheduled = prefix === keys.pending
      const { begin, end } = Tuple.range([], prefix)
      let from = begin
      for (;;) {
        const [first] = yield* tx.getRange(from, end, { limit: 1, snapshot: true })
        if (first === undefined) break
        const position = isScheduled ? keys.decodePendingKey(first.key) : keys.decodeImmediateKey(first.key)
        from = position === undefined ? Bytes.next(first.key) : keys.nextPriorityStart(prefix, position.priority)
        if (position !== undefined) ranges.push(makeRange(first.key, from, isScheduled))
      }
    }
    return ranges
  }

  /** Reads pages of a source until it has an entry, or is at its end. */
  #read(range: SortedRange, limit: number): Effect.Effect<void> {
    const isReady = () => range.isDone || range.offset < range.entries.length
    if (isReady()) return Effect.void
    return Effect.flatMapEager(
      this.#jobScope.tx.getRange(range.begin, range.end, { limit, snapshot: true }),
      (page) => {
        range.entries = []
        range.offset = 0
        range.begin = this.#bufferDueEntries(range, page) ?? (page.length < limit ? range.end : Bytes.next(page.at(-1)!.key))
        range.isDone = Tuple.compareBytes(range.begin, range.end) >= 0
        if (!range.isScheduled) range.entries = clampDueTimes(range.entries)
        return isReady() ? Effect.void : Effect.suspend(() => this.#read(range, limit))
      }
    )
  }

  /** Takes in what is due of a page, and succeeds with where the next priority begins if the rest of this one is not. */
  #bufferDueEntries(range: SortedRange, page: ReadonlyArray<{ readonly key: Uint8Array }>): Uint8Array | undefined {
    const { keys } = this.#jobScope
    const { isScheduled } = range
    for (const { key } of page) {
      const position = isScheduled ? keys.decodePendingKey(key) : keys.decodeImmediateKey(key)
      if (position === undefined) continue
      if (position.scheduledAt <= this.#dueAt || (!isScheduled && !this.#isFixed)) {
        range.entries.push({ key, position })
      } else if (isScheduled) {
        this.nextDueAt = Math.min(this.nextDueAt, position.scheduledAt)
        return keys.nextPriorityStart(keys.pending, position.priority)
      }
    }
    return undefined
  }
}
