/**
 * Whether the names in a folder still stand for the same files, by one `stat` for all of them: whoever makes, removes or renames
 * one sets the folder's time of change.
 *
 * Owner: `fileIdentity.ts`, which looks at the files themselves after every answer but yes.
 *
 * 1. Two changes within one tick of the system's clock leave the same time. So a time counts only when it has been seen for
 *    `TICK_MILLIS`, and a change that was under way has ended; the answer is no once more after that.
 * 2. Where it is not known that folders have such times, and finer ones than seconds, the answer is always no.
 */
import * as fs from "node:fs"

/** Several times the longest tick that Linux can have. */
export const SETTLE_MILLIS = 50

/** As `statfs` of Linux names them: ext4, XFS, Btrfs, tmpfs (2). */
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

  /** Whether all names are as they were at the last no. */
  isUnchanged(): boolean {
    try {
      return this.#isSupported && this.#compare(fs.statSync(this.#path))
    } catch {
      // it is gone, or may not be listed
      return this.#isSupported = false
    }
  }

  /** The files could not be looked at after a no. */
  invalidate(): void {
    this.#lastStat = undefined
  }

  #compare(current: fs.Stats): boolean {
    const previous = this.#lastStat
    if (current.ctimeMs !== previous?.ctimeMs || current.ino !== previous.ino || current.dev !== previous.dev) {
      this.#lastStat = current
      this.#firstSeenMillis = performance.now()
      return this.#isSettled = false
    }
    if (this.#isSettled) return true
    if (performance.now() - this.#firstSeenMillis >= SETTLE_MILLIS && current.ctimeMs % 1_000 !== 0) {
      this.#isSupported = SUPPORTED_FILE_SYSTEMS.has(fs.statfsSync(this.#path).type)
      this.#awaitPendingChanges()
      this.#isSettled = true
    }
    return false
  }

  /** Who reads a folder waits for who changes it (1). */
  #awaitPendingChanges(): void {
    const listing = fs.opendirSync(this.#path)
    try {
      listing.readSync()
    } finally {
      listing.closeSync()
    }
  }
}
