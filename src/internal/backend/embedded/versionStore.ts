/**
 * What a store's keys hold at a version: the base knows only the present, and this knows what it was, and what it will be.
 *
 * Owner: the store (`optimisticStore.ts`), which says when commits are accepted, durable or dropped. `#pending` and `#clears`
 * are what was accepted since the base was written last, `#older` and `#olderClears` what durable commits replaced.
 *
 * 1. Reads at the newest version see all that was accepted; reads at an older one see the values of that time, for as long
 *    as they are kept.
 * 2. A range of very many keys is cleared as a range: nothing is read or kept for its rows. A read of an older version in
 *    such a range, once it is durable, fails as too old: what was there is not kept for it.
 * 3. Nothing is kept for longer than the oldest running transaction needs it.
 */
import { BackendError, TransactionTooOld } from "../../../BackendError.ts"
import { type ChangeSummary, summarizeChanges } from "./changeSummary.ts"
import type { LoggedCommit } from "./conflictLog.ts"
import { type ResolvedWrites, containsKey, type StringRange, type KvRow, type OptionalValue, subtractRanges } from "./pendingCommit.ts"
import { SortedMap } from "./sortedMap.ts"

/** Reads of the present. */
export interface CurrentReader {
  readonly get: (key: string) => OptionalValue
  readonly range: (begin: string, end: string, limit: number, reverse: boolean) => ReadonlyArray<KvRow>
}

/** A value that a durable commit replaced: what transactions with a snapshot before `until` read. */
interface OldVersion {
  readonly until: number
  readonly value: OptionalValue
}

/** What an accepted commit made of a key, and what the one before it did, if that is pending, too. */
interface PendingWrite {
  readonly version: number
  readonly value: OptionalValue
  readonly previous: PendingWrite | undefined
}

/** A range that an accepted commit cleared whole. */
interface RangeClear extends StringRange {
  readonly version: number
}

/** What a transaction meets whose snapshot cannot be read any more. */
export const tooOldError = (reason: string): BackendError =>
  new BackendError({ reason: new TransactionTooOld({ message: `the transaction ${reason}: run it again` }) })

const CLEARED_RANGE_REASON = "reads in a range that was cleared after its beginning"

export class VersionStore {
  readonly #base: CurrentReader
  /** The newest change of each key, but for those of `#last`: a commit that comes alone is in the base before anybody reads it. */
  #changes = new Map<string, PendingWrite>()
  #unindexedCommit: { readonly version: number; readonly writes: ResolvedWrites["writes"] } | undefined
  /** Its keys in order, but for those of `#unordered`: most are in the base before anybody reads a range. */
  readonly #sortedKeys = new SortedMap<undefined>()
  #unsortedKeys: Array<string> = []
  /** The ranges that pending commits cleared, oldest first. */
  #clears: Array<RangeClear> = []
  readonly #oldVersions = new SortedMap<Array<OldVersion>>()
  /** Those of durable commits: what was in them is gone for transactions with an older snapshot (2). */
  #appliedClears: Array<RangeClear> = []
  /** The version up to which the base holds everything. */
  appliedVersion: number

  constructor(base: CurrentReader, version: number) {
    this.#base = base
    this.appliedVersion = version
  }

  /** How many old values and ranges are kept. */
  get retainedCount(): number {
    return this.#oldVersions.size + this.#appliedClears.length
  }

  /** Whether the base holds all that was accepted. */
  get isApplied(): boolean {
    return this.#pending.size === 0 && this.#clears.length === 0
  }

  get(key: string, version: number): OptionalValue {
    if (version < this.appliedVersion) {
      if (this.#appliedClears.some((clear) => version < clear.version && containsKey(clear, key))) throw tooOldError(CLEARED_RANGE_REASON)
      const older = this.#oldVersions.get(key)?.find((entry) => version < entry.until)
      return older === undefined ? this.#base.get(key) : older.value
    }
    let change = this.#pending.get(key)
    while (change !== undefined && change.version > version) change = change.previous
    if (this.#clears.length > 0) {
      const clear = this.#clears.findLast((range) => range.version <= version && containsKey(range, key))
      // of one commit, clears come before changes
      if (clear !== undefined && (change === undefined || change.version < clear.version)) return undefined
    }
    return change === undefined ? this.#base.get(key) : change.value
  }

  range(begin: string, end: string, limit: number, reverse: boolean, version: number): ReadonlyArray<KvRow> {
    const isOld = version < this.appliedVersion
    if (isOld && this.#appliedClears.some((clear) => version < clear.version && clear.begin < end && begin < clear.end)) {
      throw tooOldError(CLEARED_RANGE_REASON)
    }
    const changed: ReadonlyArray<readonly [string, unknown]> = isOld
      ? this.#oldVersions.range(begin, end)
      : this.#pendingBetween(begin, end)
    const clears = isOld ? [] : this.#clears.filter((clear) => clear.version <= version)
    if (changed.length === 0 && clears.length === 0) return this.#base.range(begin, end, limit, reverse)
    // every changed key can hide one row of the base at the most
    const fetchLimit = limit + changed.length
    const found = this.#readBaseRanges(subtractRanges({ begin, end }, clears), fetchLimit, reverse)
    const last = found.length >= fetchLimit ? found[found.length - 1]![0] : undefined
    const rows = new Map(found)
    for (const [key] of changed) {
      if (last !== undefined && (reverse ? key < last : key > last)) continue
      const value = this.get(key, version)
      if (value === undefined) rows.delete(key)
      else rows.set(key, value)
    }
    const out = [...rows].sort((a, b) => (a[0] < b[0] ? -1 : 1))
    if (reverse) out.reverse()
    return out.length > limit ? out.slice(0, limit) : out
  }

  #pendingBetween(begin: string, end: string): ReadonlyArray<readonly [string, unknown]> {
    this.#indexLastCommit()
    if (this.#unsortedKeys.length > 0) {
      for (const key of this.#unsortedKeys) this.#sortedKeys.set(key, undefined)
      this.#unsortedKeys = []
    }
    return this.#sortedKeys.range(begin, end)
  }

  #readBaseRanges(parts: ReadonlyArray<StringRange>, fetchLimit: number, reverse: boolean): ReadonlyArray<KvRow> {
    if (parts.length === 1) return this.#base.range(parts[0]!.begin, parts[0]!.end, fetchLimit, reverse)
    const found: Array<KvRow> = []
    for (const { begin, end } of reverse ? parts.toReversed() : parts) {
      if (found.length >= fetchLimit) break
      for (const row of this.#base.range(begin, end, fetchLimit - found.length, reverse)) found.push(row)
    }
    return found
  }

  /** A commit was accepted: later versions read what it wrote. */
  addPending(version: number, { clears, writes }: ResolvedWrites): void {
    for (const clear of clears) this.#clears.push({ ...clear, version })
    this.#indexLastCommit()
    this.#unindexedCommit = { version, writes }
  }

  get #pending(): ReadonlyMap<string, PendingWrite> {
    this.#indexLastCommit()
    return this.#changes
  }

  #indexLastCommit(): void {
    if (this.#unindexedCommit === undefined) return
    const { version, writes } = this.#unindexedCommit
    this.#unindexedCommit = undefined
    writes.forEach((value, key) => {
      const previous = this.#changes.get(key)
      if (previous === undefined) this.#unsortedKeys.push(key)
      this.#changes.set(key, { version, value, previous })
    })
  }

  /** What is pending goes into the base now: keeps what it replaces, for transactions since `oldest`. */
  retainOldVersions(oldest: number): void {
    for (const clear of this.#clears) if (clear.version > oldest) this.#appliedClears.push(clear)
    for (const [key, newest] of this.#pending.entries()) {
      const replaced: Array<OldVersion> = []
      for (
        let change: PendingWrite | undefined = newest;
        change !== undefined && change.version > oldest;
        change = change.previous
      ) {
        const value = this.#clears.length > 0
          ? this.get(key, change.version - 1)
          : change.previous === undefined
          ? this.#base.get(key)
          : change.previous.value
        replaced.push({ until: change.version, value })
      }
      if (replaced.length === 0) continue
      const older = this.#oldVersions.get(key)
      if (older === undefined) this.#oldVersions.set(key, replaced.reverse())
      else for (const entry of replaced.reverse()) older.push(entry)
    }
  }

  /** The base holds all that was accepted, up to a version. */
  markApplied(version: number): void {
    this.#clearPending()
    this.appliedVersion = version
  }

  /** What was accepted is gone. Gives what that changes. */
  dropPending(): ChangeSummary {
    const dropped = new Map(Array.from(this.#pending.entries(), ([key]) => [key, undefined] as const))
    const cleared = this.#clears
    this.#clearPending()
    return summarizeChanges(dropped, cleared)
  }

  #clearPending(): void {
    this.#unindexedCommit = undefined
    this.#clears = []
    if (this.#changes.size === 0) return
    this.#changes = new Map()
    this.#sortedKeys.clear()
    this.#unsortedKeys = []
  }

  /** Nobody reads at an older version. */
  pruneAll(): void {
    this.#oldVersions.clear()
    this.#appliedClears = []
  }

  /** Nobody reads before a version; `commits` are those up to it. */
  prune(version: number, commits: ReadonlyArray<LoggedCommit>): void {
    if (this.#appliedClears.length > 0) this.#appliedClears = this.#appliedClears.filter((clear) => clear.version > version)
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
