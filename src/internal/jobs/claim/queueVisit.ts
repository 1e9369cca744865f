/**
 * One claim's view of one queue: its due jobs, its running jobs, and the limits of its concurrency key. A _claim_ is
 * the transaction in which a worker takes due jobs. It asks the visit how many more jobs the key may start.
 *
 * A queue is divided into _lanes_, such as new and retried jobs, and a _level_ is one priority of one lane. Claims find
 * a key through its stored _markers_, one for each level that may have due jobs. To spare later claims a useless visit,
 * this one can replace a marker: by a _wake entry_, which brings it back when the next job is due, or by a _hold_,
 * which does so when the key's limit has room again (`storage/readyKeys.ts`).
 *
 * Owner: the claim. A visit reads from the snapshot, and adds conflicts only for what the claim then relies on. Claims
 * that look at the same key without taking a job from it therefore do not conflict.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { Lane } from "../definition/lanes.ts"
import { isSameLevel, type Level, RunningCounts } from "../definition/layout.ts"
import { isRateLimited, type JobScope } from "../definition/model.ts"
import { countRunningUnkeyed } from "../storage/counts.ts"
import { KeyLimits } from "../storage/limits.ts"
import { logKey, RateLog } from "../storage/rateLimits.ts"
import * as ReadyKeys from "../storage/readyKeys.ts"
import { QueueCursor } from "./queueCursor.ts"

/** A ready marker that a claim has read. */
export interface Marker extends Level {
  readonly key: Uint8Array
}

export class QueueVisit {
  readonly cursor: QueueCursor
  /** It is `undefined` for the queue of the jobs without a key. */
  readonly concurrencyKey: Tuple.Element | undefined
  /** The markers that have led the claim here. */
  readonly markers: Array<Marker> = []
  /** The queue's running jobs in all processes, and how many of them this claim starts. */
  running = 0
  taken = 0
  readonly #jobScope: JobScope
  #maxRunning = Infinity
  /** The key's recent starts, if it has a rate limit. */
  #rateLog: RateLog | undefined
  #pausedUntilMillis = -Infinity
  #mayHaveOwnLimits = false

  constructor(jobScope: JobScope, concurrencyKey: Tuple.Element | undefined, fixedDueAt: number | undefined) {
    this.#jobScope = jobScope
    this.concurrencyKey = concurrencyKey
    this.cursor = new QueueCursor(jobScope, concurrencyKey, fixedDueAt)
  }

  /** Reads the number of running jobs without a key. It matters only if they compete with keys. */
  readUnkeyedCount(): Effect.Effect<void> {
    return Effect.map(countRunningUnkeyed(this.#jobScope), (count) => {
      this.running += count
    })
  }

  /** Reads the count and the limits of a key in one round trip. `hasKeyLimits` is whether any key has limits of its own. */
  readKey(hasKeyLimits: boolean): Effect.Effect<void> {
    const jobScope = this.#jobScope
    const { keys, model, tx } = jobScope
    const key = this.concurrencyKey!
    const mayHaveRate = hasKeyLimits || model.rateLimitPerConcurrencyKey !== undefined
    this.#mayHaveOwnLimits = hasKeyLimits
    const reads = allReads([
      RunningCounts.of(keys).get(tx, [key], "snapshot"),
      hasKeyLimits ? KeyLimits.of(keys).get(tx, [key], "snapshot") : Effect.undefined,
      mayHaveRate ? tx.prefetch(() => [logKey(jobScope, key)]) : Effect.void
    ])
    return Effect.flatMapEager(reads, ([running = 0, own]) => {
      this.running = running
      this.#maxRunning = own?.maxRunning ?? model.maxRunningPerConcurrencyKey
      this.#pausedUntilMillis = own?.pausedUntilMillis ?? -Infinity
      const rate = own?.rateLimit ?? model.rateLimitPerConcurrencyKey
      return rate === undefined ? Effect.void : Effect.mapEager(RateLog.read(jobScope, rate, key), (log) => {
        this.#rateLog = log
      })
    })
  }

  /** Returns the number of further jobs of a lane that the key's limits allow. */
  room(lane: Lane): number {
    if (this.#pausedUntilMillis > this.#jobScope.tx.timeMillis) return 0
    return Math.max(0, Math.min(this.#maxRunning - this.running, this.#rateLogOf(lane)?.room ?? Infinity))
  }

  /** Counts a job that the claim means to start, or with `-1` takes that back. */
  count(lane: Lane, change: 1 | -1): void {
    this.running += change
    this.taken += change
    const log = this.#rateLogOf(lane)
    if (log !== undefined) log.starts += change
  }

  /** Records the starts under the key's limits. */
  writeStarts(): void {
    if (this.taken === 0 || this.concurrencyKey === undefined) return
    this.#rateLog?.write()
    this.#addLimitConflicts(this.#maxRunning < Infinity)
  }

  /**
   * Replaces a marker by a wake entry for the level's next job, if there is one. The level must have no due job left.
   */
  removeMarker(marker: Marker): void {
    const next = this.cursor.laterEntries.find((entry) => isSameLevel(entry, marker))
    this.cursor.addReadConflicts(marker)
    ReadyKeys.clearMarker(this.#jobScope, marker.key)
    // A process whose clock is ahead may already have consumed the wake entry that was written with the job.
    if (next !== undefined) ReadyKeys.setWakeEntry(this.#jobScope, this.concurrencyKey!, marker, next.scheduledAt)
  }

  /** Replaces the marker of a lane that has no room by a hold. Returns the time at which the hold ends. */
  hold(marker: Marker): Effect.Effect<number> {
    const obstacle = this.#obstacleOf(marker.lane)
    const isTimed = obstacle.reason !== "maxRunning"
    this.#addLimitConflicts(!isTimed)
    const write = ReadyKeys.hold(this.#jobScope, this.concurrencyKey!, marker, obstacle)
    return Effect.as(write, isTimed ? obstacle.untilMillis : Infinity)
  }

  #obstacleOf(lane: Lane): ReadyKeys.Obstacle {
    if (this.#pausedUntilMillis > this.#jobScope.tx.timeMillis) {
      return { reason: "paused", untilMillis: this.#pausedUntilMillis }
    }
    return this.running >= this.#maxRunning
      ? { reason: "maxRunning", untilMillis: ReadyKeys.NEVER }
      : { reason: "rateLimit", untilMillis: this.#rateLogOf(lane)!.nextStartMillis }
  }

  #rateLogOf(lane: Lane): RateLog | undefined {
    return isRateLimited(this.#jobScope.model, lane) ? this.#rateLog : undefined
  }

  #addLimitConflicts(dependsOnCount: boolean): void {
    const { keys, tx } = this.#jobScope
    const key = [this.concurrencyKey!] as const
    if (dependsOnCount) tx.addReadConflict(Bytes.singleKeyRange(RunningCounts.of(keys).pack(key)))
    if (this.#mayHaveOwnLimits) tx.addReadConflict(Bytes.singleKeyRange(KeyLimits.of(keys).pack(key)))
  }
}
