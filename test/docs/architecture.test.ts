/** Checks that the files that the architecture documents name exist. `npm run check` verifies the key layout. */
import * as fs from "node:fs"
import * as path from "node:path"
import { assert, describe, it } from "vitest"
import { read, root } from "./documents.ts"

const INTERNAL = path.join("src", "internal")
const DOCUMENTS = [
  "ARCHITECTURE.md",
  "docs/internals/code-paths.md",
  "docs/internals/key-layout.md",
  "docs/decisions/0001-layers.md"
]

const captures = (text: string, pattern: RegExp): ReadonlyArray<string> =>
  Array.from(text.matchAll(pattern), (match) => match[1]!)

describe("architecture documents", () => {
  for (const document of DOCUMENTS) {
    it(`every source file and folder that ${document} names exists`, () => {
      const names = captures(read(document), /`([\w/]+(?:\.ts|\/))`/g)
      assert.isAbove(names.length, 0)
      assert.deepStrictEqual(names.filter((name) => !fs.existsSync(path.join(root, INTERNAL, name))), [])
    })
  }

  it("the picture in ARCHITECTURE.md shows exactly the folders of src/internal", () => {
    const folders = fs.readdirSync(path.join(root, INTERNAL)).filter((name) => !name.startsWith("."))
    assert.sameMembers([...captures(read("ARCHITECTURE.md"), /│ (\w+) +│/g)], folders)
  })
})
