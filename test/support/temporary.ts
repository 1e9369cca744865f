/** Temporary folders that are removed after the tests of a file have run. */
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { afterAll } from "vitest"

export const temporaryFolder = (parent = os.tmpdir()): string => {
  const folder = fs.mkdtempSync(path.join(parent, "effect-dgen-"))
  afterAll(() => fs.rmSync(folder, { recursive: true, force: true }))
  return folder
}
