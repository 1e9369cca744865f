/**
 * What a process remembers from one claim of a job type to the next. Without it, every claim would begin at the first
 * concurrency key and starve the others, and all processes would choose the same jobs and conflict. All of it is a
 * hint, whose loss costs only time. Its size does not depend on the number of keys.
 *
 * - To serve the keys in turn, it remembers where the last claim stopped. A claim walks over _ready markers_, the rows
 *   that say that a key may have due jobs. There is one list of markers (a `Level`) for each priority in each lane,
 *   such as the new or the retried jobs, so there is one position for each list.
 * - After conflicts, claims choose among more jobs (`spread`), and delete fewer markers (`removals`).
 *
 * Owner: the job type's runtime.
 */
import type * as Tuple from "../../../Tuple.ts"
import type { Lane } from "../definition/lanes.ts"
import type { Level } from "../definition/layout.ts"
import { sameConcurrencyKey } from "../definition/model.ts"

/** The bounds of `spread` after a conflict with another process. */
const MIN_SPREAD = 4
const MAX_SPREAD = 64

/** The bounds of `removals`. It is rounded down, so the minimum stops deletions for three successful claims. */
const MIN_REMOVALS = 1 / 3
const MAX_REMOVALS = 1_000

const levelKey = ({ lane, priority }: Level): string => `${lane} ${priority}`

export class ClaimHistory {
  /** The keys of the queue entries that transactions in this process are about to claim. Other fibers skip these entries. */
  readonly reservations = new Set<string>()
  /** The lane of the latest job that was claimed. */
  lastLane: Lane = "new"
  /**
   * A claim of 10 jobs with a spread of 4 takes a random one of the first 4 batches of 10 in a queue, so that processes
   * choose different jobs. It doubles when a claim conflicts with another process's claim, and decreases by one when a
   * claim commits at its first attempt.
   */
  spread = 0
  /**
   * How many ready markers of emptied queues a claim that has found jobs may delete. Each deletion conflicts with
   * whoever adds a job to that key, so the number falls after a conflict, even below one, and then recovers.
   */
  removals = MAX_REMOVALS
  /** The stored count of all claimed jobs minus those claimed here. A change shows that another process claims too. */
  remoteClaims: number | undefined
  /** The positions that the latest claim has left, from which the next one probably reads. */
  recentPositions: ReadonlyArray<Uint8Array> = []
  /** Whether a claim has chosen jobs and then lost them in a conflict, since `remoteClaims` was read. */
  hasLost = false
  /** Whether the latest claim found more concurrency keys that had become due than it could write ready markers for. */
  hasDueReadyMarkers = false
  /**
   * When a claim last unblocked keys that an application version with other limits had blocked as full ("held"). The
   * next claims wait before they do so again, or the two versions could block and unblock a key in a busy loop.
   * Claiming a job resets it.
   */
  foreignHoldsEndedMillis = -Infinity
  #jobsClaimedHere = 0
  #lastKey: Tuple.Element | undefined
  readonly #positions = new Map<string, Uint8Array>()

  /** The spread of the next claim, if the conflict before it turns out to have been with another process. */
  get nextSpread(): number {
    return this.hasLost ? Math.min(MAX_SPREAD, Math.max(MIN_SPREAD, 2 * this.spread)) : this.spread
  }

  getPosition(level: Level): Uint8Array | undefined {
    return this.#positions.get(levelKey(level))
  }

  /** Records the ready marker at which a claim has stopped in each level. */
  setPositions(positions: ReadonlyArray<readonly [Level, Uint8Array]>): void {
    for (const [level, readyMarker] of positions) this.#positions.set(levelKey(level), readyMarker)
    this.recentPositions = positions.map(([, readyMarker]) => readyMarker)
  }

  /**
   * Returns the lane of a key's latest job, or `undefined` if it is unknown, because only the type's latest job is
   * remembered. Before the first claim, it returns the initial `lastLane` for every key.
   */
  lastLaneOf(concurrencyKey: Tuple.Element): Lane | undefined {
    return this.#jobsClaimedHere === 0 || sameConcurrencyKey(concurrencyKey, this.#lastKey) ? this.lastLane : undefined
  }

  /**
   * Records the stored count of all processes' claimed jobs. If it shows that others were claiming when our claim
   * conflicted, the next claims keep out of their way. A conflict with a transaction that adds jobs must not have that
   * effect, because one process alone claims in exact order.
   */
  recordTotal(totalClaimed: number): void {
    const remoteClaims = totalClaimed - this.#jobsClaimedHere
    if (this.hasLost && remoteClaims !== (this.remoteClaims ?? remoteClaims)) {
      this.spread = this.nextSpread
      this.#positions.clear()
      this.recentPositions = []
    }
    this.remoteClaims = remoteClaims
    this.hasLost = false
  }

  /** Lowers `removals` after the conflict of an attempt that has deleted ready markers. */
  recordLostRemovals(): void {
    this.removals = Math.max(MIN_REMOVALS, this.removals / 4)
  }

  /** Records a committed claim. `last` is its last job. */
  recordClaim(
    count: number,
    last: { readonly lane: Lane; readonly concurrencyKey: Tuple.Element | undefined },
    isFirstAttempt: boolean
  ): void {
    this.#jobsClaimedHere += count
    this.foreignHoldsEndedMillis = -Infinity
    this.lastLane = last.lane
    this.#lastKey = last.concurrencyKey
    if (!isFirstAttempt) return
    this.spread = Math.max(0, this.spread - 1)
    this.removals = Math.min(MAX_REMOVALS, 1.5 * this.removals)
  }
}
