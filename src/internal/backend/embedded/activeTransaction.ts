/**
 * What a memory or SQLite store remembers about an open transaction, so that all its reads see one snapshot. When
 * another process commits to the same SQLite file, the old values are overwritten. The keys of such a commit are added
 * to `missed`. If the transaction then needs one of them, the store repeats its earlier reads (`observed`) on the
 * latest data. If their results are the same, the snapshot moves to the latest version. Otherwise the transaction is
 * retried.
 *
 * Owner: `snapshots.ts`.
 */
import type * as Clock from "effect/Clock"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import type { ListNode } from "../../base/collections/linkedList.ts"
import { ALL_KEYS, type ChangeSet, intersects } from "./changeSet.ts"
import type { ObservedRange, ReadHistory } from "./pendingCommit.ts"
import type { StringRange } from "./stringRanges.ts"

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
  /** The ranges that the transaction has read, with their results. */
  readonly observed: Array<ObservedRange> = []
  /**
   * Whether a result may come from a commit that is visible in this process, but not yet written and can still fail.
   */
  hasReadPending = false
  /** Whether a result contained the versionstamp of such a commit, which can change until the commit is written. */
  hasReadProvisionalStamp = false
  /** Whether the caller has asked for the read version, so that the snapshot may no longer move. */
  isReadVersionPinned = false
  /** The keys whose values at the snapshot are lost, because other processes have changed them since. */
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

  /**
   * The ranges whose commits must be durable before a read-only transaction returns. One that has read nothing, or has
   * asked for its read version, waits for all earlier commits.
   */
  get dependencies(): ReadonlyArray<StringRange> {
    return this.dependsOnAllKeys ? ALL_KEYS.ranges : this.observed
  }

  get dependsOnAllKeys(): boolean {
    return this.isReadVersionPinned || this.observed.length === 0
  }

  addMissed(sets: ReadonlyArray<ChangeSet>): void {
    this.missed = this.missed.length + sets.length > MAX_MISSED_SETS ? [ALL_KEYS] : [...this.missed, ...sets]
  }

  hasMissed(range: StringRange): boolean {
    return intersects(this.missed, range)
  }
}
