/**
 * What a process remembers from one claim of a job type to the next, so that its claims serve the concurrency keys
 * round-robin and conflict less with other processes. All of it is a hint, whose loss costs only time. Its size does
 * not depend on the number of keys.
 *
 * A _claim_ is the transaction in which a worker takes due jobs. A _marker_ is a stored row that says that a
 * concurrency key may have due jobs in a _level_: a priority and a lane, such as that of new or of retried jobs. A
 * level's _position_ is the marker after which the next claim continues.
 *
 * Owner: the job type's runtime.
 */
import type * as Tuple from "../../../Tuple.ts"
import type { Lane } from "../definition/lanes.ts"
import type { Level } from "../definition/layout.ts"
import { sameConcurrencyKey } from "../definition/model.ts"

/** The least and the most batches over which conflicting processes spread their claims. */
const MIN_SPREAD = 4
const MAX_SPREAD = 64

/**
 * The bounds of `removals`. It is rounded down for use, and takes three successful claims to grow from 1/3 to above 1.
 */
const MIN_REMOVALS = 1 / 3
const MAX_REMOVALS = 1_000

const levelKey = ({ lane, priority }: Level): string => `${lane} ${priority}`

export class ClaimHistory {
  /** The keys of the queue entries that transactions in this process are about to claim. Other fibers skip these entries. */
  readonly reservations = new Set<string>()
  /** The lane of the latest job that was claimed. */
  lastLane: Lane = "new"
  /**
   * The number of batches of a queue from which a claim chooses one at random, so that processes choose different jobs. It
   * doubles when a claim loses to another process, and decreases by one when a claim commits at its first attempt.
   */
  spread = 0
  /**
   * The number of markers of empty queues that a claim with jobs may remove. Each removal conflicts with the key's producers,
   * so the number falls after a conflict, even below one, and then recovers.
   */
  removals = MAX_REMOVALS
  /** The number of jobs that other processes have ever claimed, plus a constant, as last read. */
  remoteClaims: number | undefined
  /** The positions that the latest claim has left, from which the next one probably reads. */
  recentPositions: ReadonlyArray<Uint8Array> = []
  /** Whether a claim has conflicted since `remoteClaims` was read. */
  hasLost = false
  /** Whether the latest claim found more concurrency keys that had become due than it could write markers for. */
  hasDueMarkers = false
  /** When a claim last resumed keys that another version of the application had held, unless a job has started since. */
  foreignHoldsEndedMillis = -Infinity
  #localClaims = 0
  #lastKey: Tuple.Element | undefined
  readonly #positions = new Map<string, Uint8Array>()

  /** The spread of the next claim, if the conflict before it turns out to have been with another process. */
  get nextSpread(): number {
    return this.hasLost ? Math.min(MAX_SPREAD, Math.max(MIN_SPREAD, 2 * this.spread)) : this.spread
  }

  getPosition(level: Level): Uint8Array | undefined {
    return this.#positions.get(levelKey(level))
  }

  /** Records the marker at which a claim has stopped in each level. */
  setPositions(positions: ReadonlyArray<readonly [Level, Uint8Array]>): void {
    for (const [level, marker] of positions) this.#positions.set(levelKey(level), marker)
    this.recentPositions = positions.map(([, marker]) => marker)
  }

  /**
   * Returns the lane of a key's latest job, or `undefined` if it is unknown, because only the type's latest job is
   * remembered. Before the first claim, it returns the initial `lastLane` for every key.
   */
  lastLaneOf(concurrencyKey: Tuple.Element): Lane | undefined {
    return this.#localClaims === 0 || sameConcurrencyKey(concurrencyKey, this.#lastKey) ? this.lastLane : undefined
  }

  /**
   * Records the type's total of claims. If a claim has conflicted and other processes have claimed, the next claims
   * keep out of their way. A conflict with a producer must not do that, because one process alone claims in exact order.
   */
  recordTotal(claims: number): void {
    const remoteClaims = claims - this.#localClaims
    if (this.hasLost && remoteClaims !== (this.remoteClaims ?? remoteClaims)) {
      this.spread = this.nextSpread
      this.#positions.clear()
      this.recentPositions = []
    }
    this.remoteClaims = remoteClaims
    this.hasLost = false
  }

  /** Records the conflict of an attempt that has removed markers. */
  recordLostRemovals(): void {
    this.removals = Math.max(MIN_REMOVALS, this.removals / 4)
  }

  /** Records a committed claim. `last` is its last job. */
  recordClaim(
    count: number,
    last: { readonly lane: Lane; readonly concurrencyKey: Tuple.Element | undefined },
    isFirstAttempt: boolean
  ): void {
    this.#localClaims += count
    this.foreignHoldsEndedMillis = -Infinity
    this.lastLane = last.lane
    this.#lastKey = last.concurrencyKey
    if (!isFirstAttempt) return
    this.spread = Math.max(0, this.spread - 1)
    this.removals = Math.min(MAX_REMOVALS, 1.5 * this.removals)
  }
}
