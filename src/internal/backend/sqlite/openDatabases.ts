/**
 * The registry of a thread's open databases. Each database has one connection, regardless of the paths used to open it
 * and of how many copies of this module the application has loaded.
 *
 * Owner: `SqliteBackend.ts`. The map is keyed by device and inode.
 *
 * Worker threads open their own connections, as other processes do. This is safe because all
 * `node:sqlite` connections of a process share one SQLite library, which tracks their descriptors, and nothing else
 * opens the files (see `openChecks.ts`).
 */
import * as fs from "node:fs"
import * as path from "node:path"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import { sharedValue } from "../../base/platform/acrossCopies.ts"
import { statIfExists } from "./openChecks.ts"
import type { SqliteStore } from "./store.ts"

/** Maximum number of symbolic links to follow. A longer chain is treated as a loop. */
const MAX_SYMLINKS = 40

export interface OpenDatabase {
  readonly id: string
  readonly store: SqliteStore
  refCount: number
}

export const openDatabases = sharedValue("SqliteBackend/files", () => new Map<string, OpenDatabase>())

/** Returns the device and inode of a file, or `undefined` if the file does not exist. */
export const fileId = (filename: string): string | undefined => {
  const stat = statIfExists(filename)
  return stat === undefined ? undefined : `${stat.dev}:${stat.ino}`
}

/** Resolves the symbolic links in a path, even if the file does not exist yet. */
export const realPath = (filename: string, links = MAX_SYMLINKS): string => {
  const absolute = path.resolve(filename)
  try {
    return fs.realpathSync(absolute)
  } catch {
    const directory = path.dirname(absolute)
    if (!fs.existsSync(directory)) return absolute
    const resolved = path.join(fs.realpathSync(directory), path.basename(absolute))
    const target = tryOr(() => fs.readlinkSync(resolved), undefined)
    if (target === undefined || links === 0) return resolved
    return realPath(path.resolve(path.dirname(resolved), target), links - 1)
  }
}
