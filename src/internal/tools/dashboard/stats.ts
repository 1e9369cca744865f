/**
 * Aggregates server statistics over a paginated scan, and keeps a history of recent samples. This module does not read
 * the store.
 */
import type * as Admin from "../../../Admin.ts"
import type { History, ServerRow } from "./apiTypes.ts"
import { rowOf } from "./queries.ts"

/** Maximum number of stuck servers that are listed. The rest are only counted. */
const TROUBLED_LIMIT = 20

/** Maximum number of samples in the history: ten minutes at one round every two seconds. */
const POINTS_LIMIT = 300

/** Totals over the scanned servers of one definition. */
export interface Tally {
  looked: number
  waiting: number
  locked: number
  dead: number
  oldestAt: number | undefined
}

/** The totals of a definition with no scanned servers. */
export const NOTHING: Readonly<Tally> = { looked: 0, waiting: 0, locked: 0, dead: 0, oldestAt: undefined }

/** The running totals of one scan of all servers. */
export class Pass {
  looked = 0
  /** Total messages dequeued by started servers. Hosted servers have no persistent dequeue counter. */
  taken = 0
  troubledCount = 0
  readonly troubled: Array<ServerRow> = []
  readonly tallies = new Map<string, Tally>()

  add(rows: ReadonlyArray<Admin.ServerRow>): void {
    for (const row of rows) {
      this.looked++
      if (row.hosted !== true) this.taken += row.dequeued
      if (row.stuck.length > 0 && ++this.troubledCount <= TROUBLED_LIMIT) this.troubled.push(rowOf(row))
      this.#count(row)
    }
  }

  #count(row: Admin.ServerRow): void {
    const name = row.server
    let tally = this.tallies.get(name)
    if (tally === undefined) this.tallies.set(name, tally = { ...NOTHING })
    tally.looked++
    tally.waiting += row.queueLength
    tally.dead += row.deadLetters
    if (row.lock !== undefined) tally.locked++
    if (row.oldestAt !== undefined) tally.oldestAt = Math.min(tally.oldestAt ?? Infinity, row.oldestAt.epochMilliseconds)
  }

  get waiting(): number {
    return this.#sum((tally) => tally.waiting)
  }

  /** The time at which the oldest queued message was sent. */
  get oldestAt(): number | undefined {
    const oldest = Math.min(...Array.from(this.tallies.values(), ({ oldestAt }) => oldestAt ?? Infinity))
    return oldest === Infinity ? undefined : oldest
  }

  #sum(of: (tally: Tally) => number): number {
    return Array.from(this.tallies.values(), of).reduce((sum, one) => sum + one, 0)
  }
}

/**
 * Computes the rate of a monotonic counter from consecutive readings. A decrease means that the counter was reset, and
 * yields no rate.
 */
export class Speed {
  #last: { readonly value: number; readonly at: number } | undefined

  perSecond(value: number, at: number): number | undefined {
    const last = this.#last
    this.#last = { value, at }
    if (last === undefined || at <= last.at || value < last.value) return undefined
    return ((value - last.value) * 1000) / (at - last.at)
  }

  forget(): void {
    this.#last = undefined
  }
}

/** One sample. An undefined value appears as a gap in the chart. */
export interface Point {
  readonly at: number
  /** Messages dequeued by started servers, plus ready notifications of hosted servers, per second. */
  readonly perSecond: number | undefined
  readonly waiting: number | undefined
  readonly oldestMillis: number | undefined
  readonly jobsPerSecond: number | undefined
}

/** Creates a sample without values. */
export const gapAt = (at: number): Point => ({
  at,
  perSecond: undefined,
  waiting: undefined,
  oldestMillis: undefined,
  jobsPerSecond: undefined
})

/** A bounded history of recent samples. */
export class Points {
  readonly #points: Array<Point> = []

  add(point: Point): void {
    this.#points.push(point)
    if (this.#points.length > POINTS_LIMIT) this.#points.shift()
  }

  get history(): History {
    const points = this.#points
    return {
      at: points.map(({ at }) => at),
      perSecond: points.map(({ perSecond }) => perSecond ?? null),
      waiting: points.map(({ waiting }) => waiting ?? null),
      oldestMillis: points.map(({ oldestMillis }) => oldestMillis ?? null),
      jobsPerSecond: points.map(({ jobsPerSecond }) => jobsPerSecond ?? null)
    }
  }
}
