/**
 * The changes that are visible in the database but not known to be durable. A read-only transaction waits for a sync
 * only if it read one of their keys.
 *
 * SQLite shows a commit before its WAL is synced. Without the wait, a reader could report a payment that a power loss
 * then undoes. A _flush_ is a write of this process's commits, and an _external commit_ is one by another process.
 *
 * Owner: `store.ts`, which adds the changes of every local flush and every external commit, in version order.
 *
 * 1. A sync by any process makes all earlier commits durable. The syncs of other processes are read from the version
 *    file (see `versionFile.ts`).
 * 2. Beyond `MAX_ENTRIES`, the entries are merged into one that covers all keys.
 */
import { ALL_KEYS, intersects } from "../embedded/changeSet.ts"
import type { StringRange } from "../embedded/stringRanges.ts"
import type { LoggedChanges } from "./changeLog.ts"

const MAX_ENTRIES = 64

export class UnsyncedChanges {
  #entries: Array<LoggedChanges> = []
  #durableVersion: number
  readonly #readDurableVersion: () => number

  constructor(durableVersion: number, readDurableVersion: () => number) {
    this.#durableVersion = durableVersion
    this.#readDurableVersion = readDurableVersion
  }

  add(changes: LoggedChanges): void {
    if (changes.version <= this.#durableVersion) return
    this.#entries.push(changes)
    if (this.#entries.length <= MAX_ENTRIES) return
    this.#refresh()
    if (this.#entries.length <= MAX_ENTRIES) return
    this.#entries = [{ ...ALL_KEYS, since: this.#entries[0]!.since, version: changes.version }]
  }

  markDurable(version: number): void {
    if (version <= this.#durableVersion) return
    this.#durableVersion = version
    this.#entries = this.#entries.filter((entry) => entry.version > version)
  }

  /** Returns the version that must become durable for a snapshot's reads of `ranges`, or `undefined` if none must. */
  requiredVersion(ranges: ReadonlyArray<StringRange>, readVersion: number): number | undefined {
    if (this.#entries.length === 0) return undefined
    this.#refresh()
    const newestRead = this.#entries.findLast((entry) =>
      entry.since < readVersion && ranges.some((range) => intersects([entry], range))
    )
    return newestRead?.version
  }

  /** Reads the version file, which is trusted only up to the versions that the database has reached. */
  #refresh(): void {
    this.markDurable(Math.min(this.#readDurableVersion(), this.#entries.at(-1)!.version))
  }
}
