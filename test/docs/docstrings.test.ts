/** Checks that every public export has a description, a since tag and a category. */
import * as path from "node:path"
import { assert, describe, it } from "vitest"
import { read, sources } from "./documents.ts"
import { type Exported, exportsOf } from "./exports.ts"

/** Names of the public modules. */
const modules = sources.filter((file) => /^src.[A-Z]\w*\.ts$/.test(file)).map((file) => path.basename(file, ".ts"))

const isDocumented = ({ docstring }: Exported): boolean =>
  /^\s*(?:\/\*)?\* [^@\s]/m.test(docstring) && / @since \d+\.\d+\.\d+\n/.test(docstring) &&
  docstring.includes(" @category ")

describe("docstrings", () => {
  for (const name of modules) {
    it(`every export of ${name} has a docstring`, async () => {
      const found = exportsOf(`src/${name}.ts`)
      assert.deepStrictEqual(
        found.filter((entry) => !isDocumented(entry) && !entry.docstring.includes("@internal")).map((entry) =>
          entry.name
        ),
        []
      )
      // Verify that the regular expressions found every runtime export.
      const values = found.filter((entry) => !entry.isType).map((entry) => entry.name)
      const module: object = await import(`../../src/${name}.ts`)
      assert.deepStrictEqual([...new Set(values)].sort(), Object.keys(module).sort())
      assert.match(read(`src/${name}.ts`), /^\/\*\*\n \* [\s\S]*?@since \d+\.\d+\.\d+\n \*\//)
    })
  }
})
