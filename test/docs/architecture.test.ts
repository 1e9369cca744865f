/** Checks that the files and stored key names in the architecture documents exist in the sources. */
import * as fs from "node:fs"
import * as path from "node:path"
import { assert, describe, it } from "vitest"
import { read, root } from "./documents.ts"

const INTERNAL = path.join("src", "internal")

const captures = (text: string, pattern: RegExp): ReadonlyArray<string> =>
  Array.from(text.matchAll(pattern), (match) => match[1]!)

/** Comments are removed so that a stale layout diagram cannot satisfy the test. */
const readCode = (module: string): string =>
  read(path.join(INTERNAL, module)).replace(/\/\*[\s\S]*?\*\//g, "").replace(/^\s*\/\/.*$/gm, "")

describe("architecture documents", () => {
  it("every key name in the key layout of ARCHITECTURE.md occurs in the module that its row names", () => {
    const section = read("ARCHITECTURE.md").split(/^## /m).find((text) => text.startsWith("Key layout"))!
    const rows = section.split("\n").filter((line) => line.startsWith("| `"))
    assert.isAbove(rows.length, 0)
    const missing = rows.flatMap((row) => {
      const [, key, , module] = row.split("|")
      const code = readCode(module!.trim().replaceAll("`", ""))
      return captures(key!, /("[^"]+")/g).filter((name) => !code.includes(name)).map((name) => `${name} in${module}`)
    })
    assert.deepStrictEqual(missing, [])
  })

  for (const document of ["ARCHITECTURE.md", "docs/decisions/0001-layers.md"]) {
    it(`every source file and folder that ${document} names exists`, () => {
      const names = captures(read(document), /`([\w/]+(?:\.ts|\/))`/g)
      assert.isAbove(names.length, 0)
      assert.deepStrictEqual(names.filter((name) => !fs.existsSync(path.join(root, INTERNAL, name))), [])
    })
  }
})
