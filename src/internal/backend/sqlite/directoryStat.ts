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
export const TICK_MILLIS = 50

/** As `statfs` of Linux names them: ext4, XFS, Btrfs, tmpfs (2). */
const FILE_SYSTEMS: ReadonlySet<number> = new Set([0xef53, 0x58465342, 0x9123683e, 0x01021994])

export class Folder {
  readonly #path: string
  #isTelling = process.platform === "linux"
  #seen: fs.Stats | undefined
  #seenMillis = 0
  #counts = false

  constructor(path: string) {
    this.#path = path
  }

  /** Whether all names are as they were at the last no. */
  isUnchanged(): boolean {
    try {
      return this.#isTelling && this.#compare(fs.statSync(this.#path))
    } catch {
      // it is gone, or may not be listed
      return this.#isTelling = false
    }
  }

  /** The files could not be looked at after a no. */
  forget(): void {
    this.#seen = undefined
  }

  #compare(now: fs.Stats): boolean {
    const seen = this.#seen
    if (now.ctimeMs !== seen?.ctimeMs || now.ino !== seen.ino || now.dev !== seen.dev) {
      this.#seen = now
      this.#seenMillis = performance.now()
      return this.#counts = false
    }
    if (this.#counts) return true
    if (performance.now() - this.#seenMillis >= TICK_MILLIS && now.ctimeMs % 1_000 !== 0) {
      this.#isTelling = FILE_SYSTEMS.has(fs.statfsSync(this.#path).type)
      this.#awaitChanges()
      this.#counts = true
    }
    return false
  }

  /** Who reads a folder waits for who changes it (1). */
  #awaitChanges(): void {
    const listing = fs.opendirSync(this.#path)
    try {
      listing.readSync()
    } finally {
      listing.closeSync()
    }
  }
}
