/**
 * Reorders this process's commits after those of other processes that share its SQLite file. A _pending commit_ has
 * been accepted in this process, but is not yet written to the file (the _base store_). An _external commit_ comes from
 * another process and has reached the file first. A _rebase_ validates the pending commits again on top of it.
 *
 * It prevents lost updates: a pending commit has read a balance of 10 and written 15, while another process has stored
 * 20. The repeated read finds 20, so the commit is rejected and its transaction runs again.
 *
 * Owner: `optimisticStore.ts`. A rebase is synchronous and runs no callbacks.
 *
 * 1. The commits keep their order. Their versions increase by one offset, so that they follow the external commits.
 * 2. A commit is rejected only if a result that it depends on has changed. The reads that overlap a changed key are
 *    repeated, and their values are compared with the earlier ones.
 * 3. Writes that depend on the commit's version (versionstamps) or on earlier contents (additions and range clears) are
 *    computed again. A key whose pending value differs afterwards is _revised_, and counts as changed for the commits
 *    that follow.
 */
import { SortedMap } from "../shared/sortedMap.ts"
import { sameValue } from "../shared/values.ts"
import { AFTER_ALL_KEYS, type ChangeSet, intersects } from "./changeSet.ts"
import { type PendingCommit, type ReadHistory, validateReads } from "./pendingCommit.ts"
import { type ResolvedWrites, resolveMutations } from "./resolvedWrites.ts"
import { overlaps, type StringRange } from "./stringRanges.ts"
import type { VersionStore } from "./versionStore.ts"

/** A growing set of keys and ranges. */
class KeySet {
  readonly keys = new SortedMap<undefined>()
  readonly ranges: Array<StringRange> = []

  addAll({ clears, writes }: ResolvedWrites): void {
    for (const key of writes.keys()) this.keys.set(key, undefined)
    for (const range of clears) this.ranges.push(range)
  }

  intersects(range: StringRange): boolean {
    return this.keys.range(range.begin, range.end, 1).length > 0 || this.ranges.some((other) => overlaps(other, range))
  }
}

export class Rebase {
  readonly accepted: Array<PendingCommit> = []
  readonly rejected: Array<PendingCommit> = []
  /** The amount by which the versions of the pending commits increase. */
  readonly offset: number
  readonly #versions: VersionStore
  readonly #external: ReadonlyArray<ChangeSet>
  readonly #revised = new KeySet()
  /** The writes of the rejected commits. */
  readonly #discarded = new KeySet()

  /** `versions` must contain no pending writes. `replay` adds those of the accepted commits. */
  constructor(versions: VersionStore, external: ReadonlyArray<ChangeSet>, offset: number) {
    this.#versions = versions
    this.#external = external
    this.offset = offset
  }

  /** The keys whose pending values the rebase has changed or discarded. */
  get revised(): ChangeSet {
    const { keys, ranges } = this.#revised
    return { keys: keys.range("", AFTER_ALL_KEYS).map(([key]) => key), ranges }
  }

  /**
   * Returns whether a transaction has read a pending write that will never be stored, or a versionstamp that an
   * external commit now precedes. The latter is possible even if the offset is 0, after a failed flush skipped versions.
   */
  hasDirtyRead({ hasReadPending, hasReadProvisionalStamp, observed }: ReadHistory): boolean {
    if (hasReadProvisionalStamp) return true
    return hasReadPending && this.rejected.length > 0 && observed.some((range) => this.#discarded.intersects(range))
  }

  /** Accepts or rejects the next commit. */
  replay(commit: PendingCommit): void {
    commit.version += this.offset
    const { version } = commit
    const { latest, latestRows } = this.#versions
    if (this.hasDirtyRead(commit.history) || !validateReads(this.#readsToRepeat(commit), commit.history, latestRows)) {
      this.#revised.addAll(commit.writeSet)
      this.#discarded.addAll(commit.writeSet)
      this.rejected.push(commit)
      return
    }
    this.accepted.push(commit)
    if (commit.isReadOnly) return
    const before = commit.writeSet
    if (before.inputs.some((range) => this.#isChanged(range)) || before.stampedKeys.length > 0) {
      commit.writeSet = resolveMutations(commit.request, version, latest, latestRows)
      this.#recordRevisions(before, commit.writeSet)
    }
    this.#versions.addPending(version, commit.writeSet)
  }

  #isChanged(range: StringRange): boolean {
    return intersects(this.#external, range) || this.#revised.intersects(range)
  }

  /**
   * The unchanged reads of a read-only commit are valid only at its snapshot, which may precede other pending commits.
   * If it repeats any read, it must therefore repeat all of them.
   */
  #readsToRepeat({ isReadOnly, reads }: PendingCommit): ReadonlyArray<StringRange> {
    const changed = reads.filter((range) => this.#isChanged(range))
    return isReadOnly && changed.length > 0 ? reads : changed
  }

  #recordRevisions(before: ResolvedWrites, after: ResolvedWrites): void {
    after.writes.forEach((value, key) => {
      if (!before.writes.has(key) || !sameValue(before.writes.get(key), value)) this.#revised.keys.set(key, undefined)
    })
    this.#revised.ranges.push(...before.clears, ...after.clears)
  }
}
