import { execFileSync } from "node:child_process"
import * as path from "node:path"
import { expect, it } from "vitest"
import { readText } from "../../../scripts/portable.mjs"
import { VERSION } from "../../../src/internal/base/platform/version.ts"
import { read, root } from "../../docs/documents.ts"
import { write } from "../../docs/programs.ts"
import { temporaryFolder } from "../../support/temporary.ts"

const FILE = "src/internal/base/platform/version.ts"

const cwd = temporaryFolder()

it("the library knows the version of its package", () => {
  expect(VERSION).toBe(JSON.parse(read("package.json")).version)
})

it("the script of a release copies a raised version into the library", () => {
  write(path.join(cwd, "package.json"), JSON.stringify({ version: "7.0.0-beta.1" }))
  write(path.join(cwd, FILE), read(FILE))
  execFileSync(process.execPath, [path.join(root, "scripts/version.mjs")], { cwd })
  expect(readText(path.join(cwd, FILE))).toContain(`export const VERSION = "7.0.0-beta.1"\n`)
}, 30_000)
