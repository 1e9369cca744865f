/** Checks the output of the examples, and that examples/README.md shows the same output. */
import { execFile } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { promisify } from "node:util"
import { assert, describe, it } from "vitest"
import { temporaryFolder } from "../../support/temporary.ts"
import { NIGHTLY } from "../../support/tier.ts"
import { markdownBlocks, root } from "../documents.ts"

/** Runs an example with the current Node.js executable, and returns its output lines. */
const runExample = async (name: string, ...args: ReadonlyArray<string>): Promise<ReadonlyArray<string>> => {
  const file = path.join("examples", name)
  const { stderr, stdout } = await promisify(execFile)(
    process.execPath,
    [file, ...args],
    { cwd: root }
  )
  assert.strictEqual(stderr, "")
  return stdout.trimEnd().split("\n")
}

const documentedOutput = (info: string): ReadonlyArray<string> =>
  markdownBlocks("examples/README.md").find((block) => block.info === info)!.code.trimEnd().split("\n")

describe("examples/tour/main.ts", () => {
  it("the tour loses and repeats no message of a killed process, also on the store of an earlier tour", async () => {
    const filename = path.join(temporaryFolder(), "data", "tour.db")
    const expected = documentedOutput("start").map((line) => line.replace(".data/tour.db", () => filename))
    assert.deepStrictEqual(await runExample("tour/main.ts", filename), expected)
    assert.deepStrictEqual(await runExample("tour/main.ts", filename), expected)
  })
})

describe("examples/mails/main.ts", NIGHTLY, () => {
  it("the mails example sends every email in order after a kill, and lets a small customer pass a large one", async () => {
    const lines = await runExample(path.join("mails", "main.ts"))
    assert.deepStrictEqual(lines.slice(0, -1), [
      "ada orders a pen: order 1",
      "ada orders ink: order 2",
      "ada orders paper: order 3",
      "the worker is killed just before it sends \"order 1: a pen\"",
      "  to ada: order 1: a pen (retried with the same id)",
      "  to ada: order 2: ink",
      "  to ada: order 3: paper",
      "megastore queues 1000 newsletters",
      "bakery queues 3 newsletters"
    ])
    assert.match(lines.at(-1)!, /^ {2}all of bakery's are sent after only 1?\d of megastore's$/)
  })
})

describe("examples/workflow/main.ts", NIGHTLY, () => {
  it("the workflow example repeats no step after its worker is killed, as documented", async () => {
    assert.deepStrictEqual(await runExample(path.join("workflow", "main.ts")), documentedOutput("saga"))
  })
})

describe("examples/subscriptions", () => {
  it("the subscriptions example prints the documented histories", async () => {
    assert.deepStrictEqual(await runExample("subscriptions/main.ts"), documentedOutput("subscriptions"))
  })

  const modules = fs.readdirSync(path.join(root, "examples", "subscriptions")).filter((file) => file !== "main.ts")

  it.each(modules)("a new process can load %s before the other files of the subscriptions example", async (file) => {
    assert.deepStrictEqual(await runExample(`subscriptions/${file}`), [""])
  })
})
