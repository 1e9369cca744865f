import * as fs from "node:fs"
import * as os from "node:os"

export const MEMORY_FOLDER = "/dev/shm"
const MIN_FREE_MEMORY_BYTES = 2 ** 31

/** Returns a tmpfs, where syncs are cheap, if it has enough free space. Otherwise returns the temporary folder. */
export const fastestFolder = (): string => {
  try {
    const { bavail, bsize } = fs.statfsSync(MEMORY_FOLDER)
    return bavail * bsize > MIN_FREE_MEMORY_BYTES ? MEMORY_FOLDER : os.tmpdir()
  } catch {
    return os.tmpdir()
  }
}
