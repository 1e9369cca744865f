/**
 * Scan hints let a range read skip dead index entries. Rows deleted from the head of a queue stay in the index until
 * vacuum removes them, and without a hint every read of the first row scans past all of them.
 *
 * A _hint_ is the key at which the previous read found its first row. Starting there blindly would miss a key that was
 * inserted below it since, so the read also consults the _conflict log_, which lists the keys of recent commits.
 *
 * Owner: the backend layer's `SnapshotManager`.
 *
 * 1. A hint records that a read found no key between the beginning of the range and the hint's key. It also records the
 *    newest commit in that read's snapshot (`commitId`).
 * 2. If a later snapshot has a key in that gap, the key was written after `commitId` and is therefore in the conflict
 *    log. The scan starts at the lowest such key, or otherwise at the hint. The hint is used only if the snapshot's
 *    conflict log contains `commitId`, and therefore all later commits. If it does not, the scan starts at the
 *    beginning of the range. A read returns the same rows with and without a hint.
 * 3. Only ranges that PostgreSQL reported as slow get hints, because checking the conflict log has a cost. Periodically
 *    a range is read without its hint, and the hint is dropped if that read is fast.
 */
import type { KeyRange } from "../../../../Backend.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { isWithinPartition, type Partition, partitionOf } from "../common/partitions.ts"

/** Maximum number of hints. The least recently used hint is evicted. */
const MAX_HINTS = 1_000

/**
 * Upper limit of a hint's budget, which is the number of reads that use the hint before one read runs without it. The
 * budget starts at 1. It is multiplied by `BUDGET_GROWTH_FACTOR` each time the read without the hint is still slow.
 */
const MAX_HINTED_READS = 500
const BUDGET_GROWTH_FACTOR = 4

/**
 * Identifies a commit by its version and commit time. A hint therefore stays safe after any restore, even one
 * that has not been detected yet.
 */
export interface CommitId {
  readonly version: bigint
  readonly time: Uint8Array
}

export interface ScanHint {
  readonly key: Uint8Array
  readonly commitId: CommitId
  /** Number of reads that have used the hint since the last read without it. `readBudget` is the maximum. */
  readonly reads: number
  readonly readBudget: number
}

export class ScanHints {
  /** Keyed by the range's begin key. */
  readonly #hints = new Map<string, ScanHint>()

  has({ begin }: KeyRange): boolean {
    return this.#hints.size > 0 && this.#hints.has(Bytes.toLatin1(begin))
  }

  /** Returns whether reads of the range have been slow repeatedly. */
  isSlow({ begin }: KeyRange): boolean {
    if (this.#hints.size === 0) return false
    const hint = this.#hints.get(Bytes.toLatin1(begin))
    return hint !== undefined && hint.readBudget > BUDGET_GROWTH_FACTOR
  }

  /** Returns the hint for a read, or `undefined` if the range has no hint or the hint's budget is used up. */
  usable({ begin }: KeyRange): ScanHint | undefined {
    const hint = this.#hints.get(Bytes.toLatin1(begin))
    return hint !== undefined && hint.reads < hint.readBudget ? hint : undefined
  }

  /** Updates a range's hint after a forward read. `firstKey` is `undefined` if the range was empty. */
  recordRead(
    partition: Partition,
    commitId: CommitId,
    range: KeyRange,
    { firstKey, usedHint, isSlow }: {
      readonly firstKey: Uint8Array | undefined
      readonly usedHint: boolean
      readonly isSlow: boolean
    }
  ): void {
    const beginKey = Bytes.toLatin1(range.begin)
    // An empty read uses the range's end as the hint. For an inverted range, that hint would be below the range's
    // beginning.
    if (Bytes.toLatin1(range.end) < beginKey) return
    const previous = this.#hints.get(beginKey)
    const reads = usedHint ? (previous?.reads ?? 0) + 1 : 0
    // Start with a budget of 1, because a single slow read may only mean that the machine was busy.
    let readBudget = previous?.readBudget ?? 1
    if (previous !== undefined && !usedHint) readBudget = Math.min(MAX_HINTED_READS, BUDGET_GROWTH_FACTOR * readBudget)
    this.#hints.delete(beginKey)
    const needsHint = usedHint || isSlow
    if (!needsHint) return
    if (partitionOf(range.begin) !== partition || !isWithinPartition(partition, range)) return
    this.#hints.set(beginKey, { key: new Uint8Array(firstKey ?? range.end), commitId, reads, readBudget })
    if (this.#hints.size > MAX_HINTS) this.#hints.delete(this.#hints.keys().next().value!)
  }
}
