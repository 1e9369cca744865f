/**
 * The open files of a thread: one connection each, whatever names a file is opened by, and however many copies of this
 * module the program has loaded.
 *
 * Owner: `SqliteBackend.ts`. The map belongs to the thread (`globalThis`), by device and inode, which all names of a file
 * have in common. Its key holds the number of this layout: copies of other versions do not share what they could not use.
 *
 * They, and worker threads, have connections of their own, as other processes do. That is safe, because the one SQLite
 * that a process has with `node:sqlite` knows of all its connections, and nobody opens the files beside it (see
 * `openChecks.ts`).
 */
import * as fs from "node:fs"
import * as path from "node:path"
import { statIfExists } from "./openChecks.ts"
import type { SqliteStore } from "./store.ts"

/** To be raised whenever what lies in the map, or what can be called on it, changes. */
const REGISTRY_VERSION = 3

const REGISTRY_KEY = Symbol.for(`effect-dgen/SqliteBackend/files/${REGISTRY_VERSION}`)

/** More links in a row are a circle. */
const MAX_SYMLINKS = 40

export interface OpenDatabase {
  readonly id: string
  readonly store: SqliteStore
  refCount: number
}

const global = globalThis as { [REGISTRY_KEY]?: Map<string, OpenDatabase> }

export const openDatabases: Map<string, OpenDatabase> = global[REGISTRY_KEY] ??= new Map()

/** What all names of a file have in common; `undefined` where there is none. */
export const fileId = (filename: string): string | undefined => {
  const stat = statIfExists(filename)
  return stat === undefined ? undefined : `${stat.dev}:${stat.ino}`
}

/** The path of a file without links, also of one that is still to be made. */
export const realPath = (filename: string, links = MAX_SYMLINKS): string => {
  const absolute = path.resolve(filename)
  try {
    return fs.realpathSync(absolute)
  } catch {
    const directory = path.dirname(absolute)
    if (!fs.existsSync(directory)) return absolute
    const resolved = path.join(fs.realpathSync(directory), path.basename(absolute))
    const target = readLink(resolved)
    return target === undefined || links === 0 ? resolved : realPath(path.resolve(path.dirname(resolved), target), links - 1)
  }
}

const readLink = (file: string): string | undefined => {
  try {
    return fs.readlinkSync(file)
  } catch {
    return undefined
  }
}
