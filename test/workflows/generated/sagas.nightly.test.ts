/** Shows that the generated sagas of the gate can fail. Each bug is planted in a child process, so it affects no other test. */
import { execFile } from "node:child_process"
import * as path from "node:path"
import { promisify } from "node:util"
import { assert, describe, it } from "vitest"
import { isOutdated } from "../../support/patches.ts"
import { PLANTED_BUGS } from "./sagas/plantedBugs.ts"

const CHILD = path.join(import.meta.dirname, "sagas", "plantedBugChild.ts")

describe("planted bugs in sagas", () => {
  it("the text that each planted bug replaces occurs exactly once in its file", () => {
    assert.deepStrictEqual(PLANTED_BUGS.filter(isOutdated).map(({ name }) => name), [])
  })

  for (const [at, { name }] of PLANTED_BUGS.entries()) {
    it(`the gate's sagas catch this bug: ${name}`, async ({ annotate }) => {
      const args = ["--conditions=effect-dgen-source", CHILD, String(at)]
      const { stdout } = await promisify(execFile)(process.execPath, args, { timeout: 280_000 })
      assert.match(stdout, /^seed \d+: /)
      await annotate(stdout)
    })
  }
})
