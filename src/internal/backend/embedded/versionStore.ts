/**
 * Lets a transaction of the memory or SQLite backend read keys as of its snapshot's version (MVCC). The _base store_,
 * which is the map or the file, has only current values. This module adds the values that were replaced, and the writes
 * of _pending_ (or _pre-committed_) commits, which are accepted but not yet _applied_ to the base store.
 *
 * Without it, a transaction could read one account, a transfer could commit, and the read of the second account would
 * count the money twice.
 *
 * Owner: `optimisticStore.ts`, which reports when commits are pre-committed, applied or dropped. `#pending` and
 * `#clears` contain the writes not yet applied to the base store. `#oldVersions` and `#appliedClears` record what
 * applied commits replaced.
 *
 * 1. A read at the latest version sees all pending writes. A read at an older version sees the values as of that
 *    version, while they are retained.
 * 2. A large range is cleared as a whole, without reading or retaining its rows. Once the clear is applied, a read in
 *    that range at an older version fails with `TransactionTooOld`.
 * 3. Old values are retained only while an active transaction may need them.
 */
import type { BackendError } from "../../../BackendError.ts"
import { backendError } from "../shared/errors.ts"
import { type Direction, SortedMap } from "../shared/sortedMap.ts"
import type { LoggedCommit } from "./conflictLog.ts"
import type { ResolvedMutations } from "./resolvedWrites.ts"
import {
  containsKey,
  type KvRow,
  type OptionalValue,
  overlaps,
  type StringRange,
  subtractRanges
} from "./stringRanges.ts"

/** Reads the current values of the base store. */
export interface CurrentReader {
  readonly get: (key: string) => OptionalValue
  readonly range: (begin: string, end: string, limit: number, direction: Direction) => ReadonlyArray<KvRow>
}

/** A value that the commit with version `until` replaced. Transactions with an older snapshot read this value. */
interface OldVersion {
  readonly until: number
  readonly value: OptionalValue
}

/** A pending write to a key, linked to the previous pending write to the same key. */
interface PendingWrite {
  readonly version: number
  readonly value: OptionalValue
  /** Whether the key or the value contains the commit's versionstamp. */
  isStamped: boolean
  readonly previous: PendingWrite | undefined
}

/** A range that a commit cleared as a whole. */
interface RangeClear extends StringRange {
  readonly version: number
}

/** Returns the error for a transaction whose snapshot is no longer readable. */
export const tooOldError = (reason: string): BackendError =>
  backendError("TransactionTooOld", `the transaction ${reason}. Retry the transaction`)

const CLEARED_RANGE_REASON = "read a range that was cleared after it began"

export class VersionStore {
  readonly #base: CurrentReader
  /**
   * The latest pending write to each key, excluding `#unindexedCommit`. The last commit is indexed lazily, because a
   * single commit is usually applied before any transaction reads it.
   */
  #changes = new Map<string, PendingWrite>()
  #unindexedCommit: { readonly version: number; readonly writeSet: ResolvedMutations } | undefined
  /**
   * The keys of `#changes` in order, excluding `#unsortedKeys`. Sorting is lazy, because most keys are applied before
   * any range read.
   */
  readonly #sortedKeys = new SortedMap<undefined>()
  #unsortedKeys: Array<string> = []
  /** The range clears of pending commits, oldest first. */
  #clears: Array<RangeClear> = []
  readonly #oldVersions = new SortedMap<Array<OldVersion>>()
  /** The range clears of applied commits. Transactions with an older snapshot cannot read these ranges. */
  #appliedClears: Array<RangeClear> = []
  /** The version up to which all commits are applied to the base store. */
  appliedVersion: number
  /** Counts the results that depended on a pending commit. A reader compares the count before and after a read. */
  pendingReads = 0
  /** Like `pendingReads`, for the results that contained the versionstamp of a pending commit. */
  provisionalStampReads = 0

  constructor(base: CurrentReader, version: number) {
    this.#base = base
    this.appliedVersion = version
  }

  /** Number of retained old values and range clears. */
  get retainedCount(): number {
    return this.#oldVersions.size + this.#appliedClears.length
  }

  get(key: string, version: number): OptionalValue {
    if (version < this.appliedVersion) {
      if (this.#appliedClears.some((clear) => version < clear.version && containsKey(clear, key))) {
        throw tooOldError(CLEARED_RANGE_REASON)
      }
      const older = this.#oldVersions.get(key)?.find((entry) => version < entry.until)
      return older === undefined ? this.#base.get(key) : older.value
    }
    let change = this.#pending.get(key)
    while (change !== undefined && change.version > version) change = change.previous
    if (this.#clears.length > 0) {
      const clear = this.#clears.findLast((range) => range.version <= version && containsKey(range, key))
      // Within one commit, clears apply before writes.
      if (clear !== undefined && (change === undefined || change.version < clear.version)) {
        this.pendingReads++
        return undefined
      }
    }
    if (change === undefined) return this.#base.get(key)
    this.pendingReads++
    if (change.isStamped) this.provisionalStampReads++
    return change.value
  }

  range(begin: string, end: string, limit: number, direction: Direction, version: number): ReadonlyArray<KvRow> {
    const isOld = version < this.appliedVersion
    if (isOld && this.#appliedClears.some((clear) => version < clear.version && overlaps(clear, { begin, end }))) {
      throw tooOldError(CLEARED_RANGE_REASON)
    }
    const changed: ReadonlyArray<readonly [string, unknown]> = isOld
      ? this.#oldVersions.range(begin, end)
      : this.#pendingBetween(begin, end)
    const clears = isOld ? [] : this.#clears.filter((clear) => clear.version <= version)
    if (changed.length === 0 && clears.length === 0) return this.#base.range(begin, end, limit, direction)
    if (clears.length > 0) this.pendingReads++
    // Each changed key can hide at most one row of the base store, so fetch one extra row per changed key.
    const fetchLimit = limit + changed.length
    const found = this.#readBaseRanges(subtractRanges({ begin, end }, clears), fetchLimit, direction)
    // If the fetch was cut off, the rows beyond its last key are unknown, so the changes beyond it are left out too.
    const last = found.length >= fetchLimit ? found[found.length - 1]![0] : undefined
    const rows = new Map(found)
    for (const [key] of changed) {
      if (last !== undefined && (direction === "reverse" ? key < last : key > last)) continue
      const value = this.get(key, version)
      if (value === undefined) rows.delete(key)
      else rows.set(key, value)
    }
    const out = [...rows].sort((a, b) => (a[0] < b[0] ? -1 : 1))
    if (direction === "reverse") out.reverse()
    return out.length > limit ? out.slice(0, limit) : out
  }

  /** Reads a key after all pending commits. */
  readonly latest = (key: string): OptionalValue => this.get(key, Infinity)

  /** Reads a range after all pending commits. */
  readonly latestRows = (begin: string, end: string, limit: number): ReadonlyArray<KvRow> =>
    this.range(begin, end, limit, "forward", Infinity)

  #pendingBetween(begin: string, end: string): ReadonlyArray<readonly [string, unknown]> {
    this.#indexLastCommit()
    for (const key of this.#unsortedKeys) this.#sortedKeys.set(key, undefined)
    this.#unsortedKeys.length = 0
    return this.#sortedKeys.range(begin, end)
  }

  #readBaseRanges(parts: ReadonlyArray<StringRange>, fetchLimit: number, direction: Direction): ReadonlyArray<KvRow> {
    if (parts.length === 1) return this.#base.range(parts[0]!.begin, parts[0]!.end, fetchLimit, direction)
    const found: Array<KvRow> = []
    for (const { begin, end } of direction === "reverse" ? parts.toReversed() : parts) {
      if (found.length >= fetchLimit) break
      for (const row of this.#base.range(begin, end, fetchLimit - found.length, direction)) found.push(row)
    }
    return found
  }

  /** Adds the writes of a pre-committed transaction. Reads at `version` or later see them. */
  addPending(version: number, writeSet: ResolvedMutations): void {
    for (const clear of writeSet.clears) this.#clears.push({ ...clear, version })
    this.#indexLastCommit()
    this.#unindexedCommit = { version, writeSet }
  }

  get #pending(): ReadonlyMap<string, PendingWrite> {
    this.#indexLastCommit()
    return this.#changes
  }

  #indexLastCommit(): void {
    if (this.#unindexedCommit === undefined) return
    const { version, writeSet } = this.#unindexedCommit
    this.#unindexedCommit = undefined
    writeSet.writes.forEach((value, key) => {
      const previous = this.#changes.get(key)
      if (previous === undefined) this.#unsortedKeys.push(key)
      this.#changes.set(key, { version, value, isStamped: false, previous })
    })
    for (const key of writeSet.stampedKeys) this.#changes.get(key)!.isStamped = true
  }

  /**
   * Saves the values that the pending writes will replace, for snapshots at `oldest` or later. Must be called before
   * the writes are applied.
   */
  retainOldVersions(oldest: number): void {
    for (const clear of this.#clears) if (clear.version > oldest) this.#appliedClears.push(clear)
    for (const [key, newest] of this.#pending.entries()) {
      const replaced: Array<OldVersion> = []
      let change: PendingWrite | undefined = newest
      while (change !== undefined && change.version > oldest) {
        replaced.push({ until: change.version, value: this.#valueBefore(key, change) })
        change = change.previous
      }
      if (replaced.length === 0) continue
      const older = this.#oldVersions.get(key)
      if (older === undefined) this.#oldVersions.set(key, replaced.reverse())
      else for (const entry of replaced.reverse()) older.push(entry)
    }
  }

  #valueBefore(key: string, change: PendingWrite): OptionalValue {
    // A range clear may lie between the write and the previous one.
    if (this.#clears.length > 0) return this.get(key, change.version - 1)
    return change.previous === undefined ? this.#base.get(key) : change.previous.value
  }

  /** Discards the pending writes, and records that the base store is at `version`. */
  resetTo(version: number): void {
    this.appliedVersion = version
    this.#unindexedCommit = undefined
    this.#clears = []
    if (this.#changes.size === 0) return
    this.#changes = new Map()
    this.#sortedKeys.clear()
    this.#unsortedKeys = []
  }

  /** Discards all old values. Called when no transaction reads an older version. */
  pruneAll(): void {
    this.#oldVersions.clear()
    this.#appliedClears = []
  }

  /**
   * Discards the old values that only snapshots before `version` need. `commits` are the commits up to that version.
   */
  prune(version: number, commits: ReadonlyArray<LoggedCommit>): void {
    if (this.#appliedClears.length > 0) {
      this.#appliedClears = this.#appliedClears.filter((clear) => clear.version > version)
    }
    for (const commit of commits) {
      for (const key of commit.keys) {
        const older = this.#oldVersions.get(key)
        if (older === undefined) continue
        const retained = older.filter((entry) => entry.until > version)
        if (retained.length === 0) this.#oldVersions.delete(key)
        else if (retained.length < older.length) this.#oldVersions.set(key, retained)
      }
    }
  }
}
