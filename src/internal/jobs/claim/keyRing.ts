/**
 * Lets the concurrency keys take turns. A claim reads only a few of the keys that have due jobs. If every claim began
 * with the first key, the later ones would starve.
 *
 * The keys are therefore read as a ring: with the keys A to E, a claim that stopped at C is followed by one that reads
 * D, E, A and so on. The queue of the jobs without a key has its place where the ring closes, so it is served once per
 * round, like a key.
 *
 * The ring consists of _ready markers_: stored rows, sorted by the key's hash, that each say that a key may have due
 * jobs (`storage/readyKeys.ts`). There is one ring for each `Level`: a kind of job (its `lane`, such as new or retried)
 * with one priority.
 *
 * Owner: one claim. The position outlives it, in the job type's runtime.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import * as Table from "../../store/table/table.ts"
import type { Lane } from "../definition/lanes.ts"
import { type Level, levelColumns } from "../definition/layout.ts"
import type { JobScope } from "../definition/model.ts"
import { ReadyMarkers } from "../storage/readyKeys.ts"
import type { QueueVisit, ReadyMarker } from "./queueVisit.ts"

/**
 * One stop on the way around the ring: the queue of a key, or that of the jobs without a key, which has no ready
 * marker.
 */
export interface Stop {
  /** The claim's view of the queue: its due jobs, its running count and its limits. */
  readonly visit: QueueVisit
  readonly readyMarker: ReadyMarker | undefined
  /** Whether the claim has chosen a job here. */
  isServed: boolean
}

/** Returns the position in a level's ring at a fraction of its length. */
export const positionAt = ({ keys }: JobScope, level: Level, fraction: number): Uint8Array =>
  ReadyMarkers.of(keys).pack([...levelColumns(level), Math.floor(fraction * 2 ** 32)])

export class KeyRing implements Level {
  readonly lane: Lane
  readonly priority: number
  /** The queues that the claim has reached, in the order of the ring. */
  readonly stops: Array<Stop> = []
  /** The number of jobs that the claim has chosen here, and the queue of the latest. */
  taken = 0
  lastServed: Stop | undefined
  readonly bounds: Tuple.KeyRange
  readonly #jobScope: JobScope
  readonly #position: Uint8Array
  /**
   * The ready markers after the starting position are read first, and then those before it. `undefined` once all are
   * read.
   */
  #unreadAfter: Tuple.KeyRange | undefined
  #unreadBefore: Tuple.KeyRange | undefined

  /** `position` is the key of the ready marker after which the walk begins. */
  constructor(jobScope: JobScope, level: Level, position: Uint8Array) {
    this.lane = level.lane
    this.priority = level.priority
    this.#jobScope = jobScope
    this.#position = position
    this.bounds = ReadyMarkers.of(jobScope.keys).bounds({ within: levelColumns(level) })
    const next = keyAfter(position)
    this.#unreadAfter = { begin: next, end: this.bounds.end }
    this.#unreadBefore = { begin: this.bounds.begin, end: next }
  }

  /** Whether the whole ring has been read. */
  get isComplete(): boolean {
    return this.#unreadBefore === undefined
  }

  /**
   * Moves the start to a random stop (`fraction` is from 0 to 1), for a ring in which no earlier claim has left a
   * position. Every stop that has been read is equally likely. A random position among the hashes would be unfair: a
   * key whose hash closely follows another's would hardly ever come first.
   */
  rotate(fraction: number): void {
    this.stops.push(...this.stops.splice(0, Math.floor(fraction * this.stops.length)))
  }

  /**
   * The ready marker after which the next claim begins. If the whole ring was read, it is that of the queue that got
   * the last job. When two keys share three slots, they thus alternate in getting two.
   */
  get nextPosition(): Uint8Array {
    const last = this.isComplete
      ? this.lastServed
      : this.stops.findLast(({ isServed }) => isServed) ?? this.stops.at(-1)
    if (last === undefined) return this.#position
    // The copy keeps the buffer of a whole read from staying alive.
    return last.readyMarker?.key.slice() ?? this.bounds.begin
  }

  /** Reads up to `count` further ready markers. `visitOf` returns the visit of a key, or of the queue without one. */
  extend(count: number, visitOf: (concurrencyKey: Tuple.Element | undefined) => QueueVisit): Effect.Effect<void> {
    const { keys, tx } = this.#jobScope
    const readyMarkers = ReadyMarkers.of(keys)
    const read = (range: Tuple.KeyRange | undefined) =>
      range === undefined ? Effect.succeed([]) : readyMarkers.range(tx, { ...range, limit: count + 1, snapshot: true })
    return Effect.mapEager(allReads([read(this.#unreadAfter), read(this.#unreadBefore)]), ([after, before]) => {
      /** Takes the first rows of a part, and returns the rest of that part. */
      const take = (range: Tuple.KeyRange, rows: typeof after): Tuple.KeyRange | undefined => {
        const taken = rows.slice(0, count)
        count -= taken.length
        for (const row of taken) {
          // A ready marker's columns are `[lane, -priority, hash, concurrency key]`.
          if (Table.isIntact(row)) this.#addStop(visitOf(row.key[3]), row.rawKey)
          else readyMarkers.remove(tx, row)
        }
        return taken.length === rows.length ? undefined : { begin: rows[taken.length]!.rawKey, end: range.end }
      }
      if (this.#unreadAfter !== undefined) {
        this.#unreadAfter = take(this.#unreadAfter, after)
        if (this.#unreadAfter !== undefined) return
        this.stops.push({ visit: visitOf(undefined), readyMarker: undefined, isServed: false })
      }
      this.#unreadBefore = take(this.#unreadBefore!, before)
    })
  }

  #addStop(visit: QueueVisit, key: Uint8Array): void {
    const readyMarker = { lane: this.lane, priority: this.priority, key }
    visit.readyMarkers.push(readyMarker)
    this.stops.push({ visit, readyMarker, isServed: false })
  }
}
