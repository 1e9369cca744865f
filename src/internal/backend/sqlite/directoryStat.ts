/**
 * Checks with a single `stat` whether the entries of a directory are unchanged. Creating, deleting or renaming an entry
 * updates the directory's ctime.
 *
 * The SQLite backend checks around every commit that its files were not deleted or replaced. An unchanged directory
 * spares it a `stat` of the WAL and of the `-shm` file.
 *
 * Owner: `fileIdentity.ts`, which checks the individual files whenever `isUnchanged` returns false.
 *
 * 1. Two changes within one kernel clock tick produce the same ctime. A ctime is therefore trusted only after it has
 *    been stable for `SETTLE_MILLIS` and any change in progress has finished. At that point `isUnchanged` returns false
 *    one last time, so that the caller finds any change that the ctime did not show.
 * 2. `isUnchanged` always returns false unless the file system is known to maintain directory ctimes with sub-second
 *    precision.
 */
import * as fs from "node:fs"

/** Time for which a ctime must be stable: several times the longest clock tick of a Linux kernel. */
export const SETTLE_MILLIS = 50

/** The Linux `statfs` types of ext4, XFS, Btrfs and tmpfs, which maintain precise ctimes for directories. */
const SUPPORTED_FILE_SYSTEMS: ReadonlySet<number> = new Set([0xef53, 0x58465342, 0x9123683e, 0x01021994])

export class DirectoryStat {
  readonly #path: string
  #isSupported = process.platform === "linux"
  #lastStat: fs.Stats | undefined
  #firstSeenMillis = 0
  #isSettled = false

  constructor(path: string) {
    this.#path = path
  }

  /** Returns true if no entry has changed since the last call that returned false. */
  isUnchanged(): boolean {
    try {
      return this.#isSupported && this.#compare(fs.statSync(this.#path))
    } catch {
      // The directory was deleted or is not readable.
      this.#isSupported = false
      return false
    }
  }

  /**
   * Discards the cached ctime. Called when the individual files could not be checked after `isUnchanged` returned
   * false.
   */
  invalidate(): void {
    this.#lastStat = undefined
  }

  #compare(current: fs.Stats): boolean {
    const previous = this.#lastStat
    if (current.ctimeMs !== previous?.ctimeMs || current.ino !== previous.ino || current.dev !== previous.dev) {
      this.#lastStat = current
      this.#firstSeenMillis = performance.now()
      this.#isSettled = false
      return false
    }
    if (this.#isSettled) return true
    const isStable = performance.now() - this.#firstSeenMillis >= SETTLE_MILLIS
    const hasSubsecondPrecision = current.ctimeMs % 1_000 !== 0
    if (isStable && hasSubsecondPrecision) {
      this.#isSupported = SUPPORTED_FILE_SYSTEMS.has(fs.statfsSync(this.#path).type)
      this.#awaitPendingChanges()
      this.#isSettled = true
    }
    return false
  }

  /** Reads the directory, which blocks until any modification in progress has finished. */
  #awaitPendingChanges(): void {
    const listing = fs.opendirSync(this.#path)
    try {
      listing.readSync()
    } finally {
      listing.closeSync()
    }
  }
}
