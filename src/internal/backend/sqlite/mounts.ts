/**
 * Finds out whether a file is mounted by itself, from the mount table of Linux. Device numbers cannot tell: a bind mount
 * can have the device of its directory, and an ordinary file on overlayfs can have another.
 *
 * `openChecks.ts` refuses such a database, as from `docker run -v ./app.db:/data/app.db`. Its WAL, which has the latest
 * commits, would lie outside the mount and be lost with the container.
 */
import * as fs from "node:fs"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"

interface Mount {
  readonly id: string
  readonly parentId: string
  /** The mount point, with a slash at its end. */
  readonly path: string
}

const parseMount = (line: string): Mount => {
  const [id = "", parentId = "", , , escaped = ""] = line.split(" ")
  // The table writes spaces and other special characters as octal escapes.
  const path = escaped.replace(/\\([0-7]{3})/g, (_, octal: string) => String.fromCharCode(parseInt(octal, 8)))
  return { id, parentId, path: path === "/" ? path : `${path}/` }
}

/** A mount stays in the table when one of the directories above it is mounted over. */
const isHidden = (mount: Mount, all: ReadonlyArray<Mount>): boolean => {
  const others = all.filter((other) => other !== mount)
  const parent = others.find(({ id }) => id === mount.parentId)
  const siblings = others.filter((other) => other !== parent && other.parentId === mount.parentId)
  if (siblings.some(({ path }) => path !== mount.path && mount.path.startsWith(path))) return true
  return parent !== undefined && isHidden(parent, others)
}

/** `realPath` must have no symbolic links. Returns false on a system without the table. */
export const isMountPoint = (realPath: string): boolean => {
  const lines = tryOr(() => fs.readFileSync("/proc/self/mountinfo", "utf8").trimEnd().split("\n"), [])
  const mounts = lines.map(parseMount)
  return mounts.some((mount) => mount.path === `${realPath}/` && !isHidden(mount, mounts))
}
