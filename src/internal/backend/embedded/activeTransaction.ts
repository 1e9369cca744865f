/**
 * What a memory or SQLite store remembers about an open transaction: its snapshot's version and the results of its
 * reads. A commit by another process (an _external commit_) overwrites values without keeping the old ones. Its keys
 * are recorded in `missed`. If the transaction needs one of them, the store compares `observed` with the latest values
 * to decide whether it can continue or must be retried.
 *
 * Owner: `snapshots.ts`.
 */
import type * as Clock from "effect/Clock"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import type { ListNode } from "../../base/collections/linkedList.ts"
import { ALL_KEYS, type ChangeSet, intersects } from "./changeSet.ts"
import type { ObservedRange, ReadHistory, StringRange } from "./pendingCommit.ts"

/** Maximum number of change sets that a transaction retains. Beyond it, every key counts as changed. */
const MAX_MISSED_SETS = 256

export class ActiveTransaction implements ReadHistory {
  /** The version of the snapshot, or `undefined` before the first read. */
  readVersion: number | undefined
  startedMillis = 0
  /** Whether the snapshot can no longer be read. */
  isStale = false
  /** The first key that the transaction has read, whose prefix identifies its tenant. */
  firstKey: string | undefined
  /** The transaction's node in the store's list of readers. */
  readerNode: ListNode<ActiveTransaction> | undefined
  readonly observed: Array<ObservedRange> = []
  hasReadPending = false
  hasReadProvisionalStamp = false
  /** Whether the transaction has asked for its read version. Its snapshot can then no longer be advanced. */
  hasReadVersion = false
  /** The keys whose values at the snapshot are lost, because external commits have changed them since. */
  missed: ReadonlyArray<ChangeSet> = []
  readonly clock: Clock.Clock
  /** The number of restores that the store had detected when the transaction began. A further one fails it. */
  readonly epoch: number

  constructor(clock: Clock.Clock, epoch: number) {
    this.epoch = epoch
    this.clock = clock
  }

  get isExpired(): boolean {
    return this.readVersion !== undefined &&
      this.clock.currentTimeMillisUnsafe() - this.startedMillis > TRANSACTION_LIMIT_MILLIS
  }

  /** The ranges on which the transaction's result depends. Without reads, it waits for all earlier commits. */
  get dependencies(): ReadonlyArray<StringRange> {
    return this.dependsOnAllKeys ? ALL_KEYS.ranges : this.observed
  }

  get dependsOnAllKeys(): boolean {
    return this.hasReadVersion || this.observed.length === 0
  }

  addMissed(sets: ReadonlyArray<ChangeSet>): void {
    this.missed = this.missed.length + sets.length > MAX_MISSED_SETS ? [ALL_KEYS] : [...this.missed, ...sets]
  }

  hasMissed(range: StringRange): boolean {
    return intersects(this.missed, range)
  }
}
