/** Runs `scripts/vocabulary.mjs` on small projects that are not git repositories. */
import { spawnSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { assert, describe, it } from "vitest"
import { temporaryFolder } from "../support/temporary.ts"
import { read } from "./documents.ts"

const SCRIPT = "scripts/vocabulary.mjs"
const folder = temporaryFolder()

/** The check covers this file too, so each banned word below contains a `~`, which this function removes. */
const unmask = (text: string) => text.replaceAll("~", "")

const check = (files: Record<string, string | Uint8Array>, ...args: ReadonlyArray<string>) => {
  const project = fs.mkdtempSync(path.join(folder, "project-"))
  for (const [name, contents] of Object.entries({ ...files, [SCRIPT]: read(SCRIPT) })) {
    const file = path.join(project, unmask(name))
    fs.mkdirSync(path.dirname(file), { recursive: true })
    fs.writeFileSync(file, typeof contents === "string" ? unmask(contents) : contents)
  }
  const { status, stdout } = spawnSync(process.execPath, [SCRIPT, ...args], { cwd: project, encoding: "utf8" })
  return { status, lines: stdout.split("\n").filter((line) => line !== "") }
}

describe("scripts/vocabulary.mjs", () => {
  it("the vocabulary check reports banned words in prose, strings, identifiers and file names", () => {
    const { lines, status } = check({
      "a.ts": "const ownB~ells = 1\nconst MAX_B~ELL = \"a\\nb~ell\"\n// a sign o~f\n// life\nsignO~fLife()\n",
      "docs/m~ending.md": "Wait 5 s at the m~ost.\n"
    })
    assert.strictEqual(status, 1)
    assert.deepStrictEqual(
      lines,
      [
        `a.ts:1: "b~ells": use watch key, or shard`,
        `a.ts:2: "b~ell": use watch key, or shard`,
        `a.ts:2: "b~ell": use watch key, or shard`,
        `a.ts:3: "sign o~f life": use heartbeat`,
        `a.ts:5: "sign o~f life": use heartbeat`,
        `docs/m~ending.md (file name): "m~ending": use repair, or admin operation`,
        `docs/m~ending.md:1: "at the m~ost": use at most`
      ].map(unmask)
    )
  })

  it("the vocabulary check accepts words and phrases that only resemble banned ones", () => {
    const text = "We recommend this history: the header, a labelled range, a silent plane, ZooKeeper. If so, many\n" +
      "start at the most recent version for every key, so long as it is not 9aHe4xHis0QmZk7TbW2c.\n"
    assert.deepStrictEqual(check({ "a.md": text }), { status: 0, lines: [] })
  })

  it("the vocabulary check skips the licence, the lock file, generated folders and binary files", () => {
    const files = {
      "LICENSE": "b~ell",
      "package-lock.json": "b~ell",
      "node_modules/a/index.js": "b~ell",
      "dist/index.js": "b~ell",
      "a.png": Buffer.concat([Buffer.of(0x89), Buffer.from(unmask(" b~ell"))])
    }
    assert.deepStrictEqual(check(files), { status: 0, lines: [] })
  })

  it("the vocabulary check reads only the given paths, and fails if one does not exist", () => {
    const files = { "a/one.ts": "an~ew", "b/two.ts": "an~ew", "three.ts": "an~ew" }
    const locations = check(files, "a", "three.ts").lines.map((line) => line.split(": ")[0])
    assert.deepStrictEqual(locations, ["a/one.ts:1", "three.ts:1"])
    assert.strictEqual(check(files, "missing").status, 2)
  })
})
