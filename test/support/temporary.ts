/** Temporary folders that are removed after the tests of a file have run. */
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { afterAll } from "vitest"

export const temporaryFolder = (parent = os.tmpdir()): string => {
  // On macOS the temporary folder is behind a symbolic link, and errors name the real path.
  const folder = fs.mkdtempSync(path.join(fs.realpathSync.native(parent), "effect-dgen-"))
  // Windows cannot delete a file until a killed process has released it.
  afterAll(() => fs.rmSync(folder, { recursive: true, force: true, maxRetries: 10 }))
  return folder
}
