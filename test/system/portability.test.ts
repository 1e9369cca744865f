/** A clone installs and reads the same on Linux, macOS and Windows. */
import { assert, it } from "@effect/vitest"
import * as fs from "node:fs"
import * as path from "node:path"
import { readText } from "../../scripts/portable.mjs"
import { temporaryFolder } from "../support/temporary.ts"

type Packages = Record<string, { readonly version?: string; readonly optionalDependencies?: Record<string, string> }>

const root = path.join(import.meta.dirname, "../..")
const folder = temporaryFolder()

/** Looks for a package as Node.js does: in the folder `from`, and then in each folder above it. */
const isLocked = (packages: Packages, from: string, name: string): boolean => {
  if (packages[path.posix.join(from, "node_modules", name)]?.version !== undefined) return true
  return from !== "." && isLocked(packages, path.posix.dirname(from), name)
}

// npm silently leaves out an optional package that its registry lacks, and `npm ci` then refuses the lock file.
it.each(["package-lock.json", "bench/package-lock.json", "docs/site/package-lock.json"])(
  "%s has the optional packages of all platforms",
  (file) => {
    const packages: Packages = JSON.parse(readText(path.join(root, file))).packages
    const missing = Object.entries(packages).flatMap(([from, { optionalDependencies = {} }]) =>
      Object.keys(optionalDependencies).filter((name) => !isLocked(packages, from, name))
    )
    assert.deepStrictEqual(missing, [])
  }
)

it("a file with CRLF line endings reads like one with LF", () => {
  const file = path.join(folder, "page.md")
  fs.writeFileSync(file, "# Title\r\n\r\nText\r\n")
  assert.strictEqual(readText(file), "# Title\n\nText\n")
})
