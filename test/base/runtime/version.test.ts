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

it("the lock file and the README's command to install have that version", () => {
  const lock = JSON.parse(read("package-lock.json"))
  expect([lock.version, lock.packages[""].version]).toEqual([VERSION, VERSION])
  for (const [tarball] of read("README.md").matchAll(/effect-dgen-\S+\.tgz/g)) {
    expect(tarball).toBe(`effect-dgen-${VERSION}.tgz`)
  }
})

it("the script of a release copies a raised version into the files that repeat it", () => {
  write(path.join(cwd, "package.json"), JSON.stringify({ version: "7.0.0-beta.1" }))
  for (const file of [FILE, "package-lock.json"]) write(path.join(cwd, file), read(file))
  write(path.join(cwd, "README.md"), "npm install ./effect-dgen-6.0.0.tgz effect@4.0.0")
  execFileSync(process.execPath, [path.join(root, "scripts/version.mjs")], { cwd })
  expect(readText(path.join(cwd, FILE))).toContain(`export const VERSION = "7.0.0-beta.1"\n`)
  expect(readText(path.join(cwd, "README.md"))).toBe("npm install ./effect-dgen-7.0.0-beta.1.tgz effect@4.0.0")
  const lock = JSON.parse(read("package-lock.json"))
  lock.version = lock.packages[""].version = "7.0.0-beta.1"
  expect(JSON.parse(readText(path.join(cwd, "package-lock.json")))).toEqual(lock)
}, 30_000)
