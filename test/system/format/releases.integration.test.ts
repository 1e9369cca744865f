/** What a release has fixed stays as it was: its fixtures (rule U2), and the routines of its revision. */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { execFileSync, spawnSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { readText } from "../../../scripts/portable.mjs"
import { temporaryFolder } from "../../support/temporary.ts"
import { findRewritten, hasHistory, NO_HISTORY, readReleased } from "./releases.ts"
import { describeRoutines, postgresRoutines, ROUTINES_FILE } from "./sql.ts"

const current = describeRoutines()

describe("the revision of the PostgreSQL routines", () => {
  it("the current routines are recorded", () =>
    assert.deepStrictEqual(JSON.parse(readText(ROUTINES_FILE)), current, "Run `npm run fixtures -- routines`"))

  it("every routine states its revision in the words that all releases look for", () => {
    const unmarked = postgresRoutines().filter((text) =>
      !text.includes(`/* effect-dgen revision ${current.revision} */`)
    )
    assert.deepStrictEqual(unmarked, [], "Keep the label. Without it, an older release would install its own routines")
  })
})

describe("the released commits", () => {
  beforeEach(({ skip }) => skip(!hasHistory(), NO_HISTORY))

  it("no saved fixture or workflow history has been changed or deleted", () =>
    assert.deepStrictEqual(
      findRewritten(),
      [],
      "Restore the files with these commands. To change the format, raise FORMAT_VERSION"
    ))

  it("routines that differ from those of a release have a higher revision", () => {
    for (const { digest, revision } of readReleased(ROUTINES_FILE).map((record) => JSON.parse(record))) {
      assert.isTrue(
        current.revision > revision || (current.revision === revision && current.digest === digest),
        `The PostgreSQL routines or views differ from revision ${revision}, and existing stores would keep the old ` +
          `ones. Set ROUTINES_REVISION to ${revision + 1}`
      )
    }
  })
})

describe("saved fixtures", () => {
  it("the command that adds a fixture refuses to write a saved one again", () => {
    const write = spawnSync(process.execPath, [path.join(import.meta.dirname, "write.ts")], { encoding: "utf8" })
    assert.strictEqual(write.status, 1)
    assert.match(write.stderr, /Nothing was written\. The fixture \d+ exists/)
  })

  it("a fixture is guarded from its first commit on, and a later commit cannot hide a change of it", () => {
    const root = temporaryFolder()
    const git = (...args: Array<string>) =>
      execFileSync("git", ["-c", "user.name=a", "-c", "user.email=a@example.com", ...args], {
        cwd: root,
        encoding: "utf8",
        stdio: "pipe"
      })
    const commit = (file: string, text: string) => {
      fs.mkdirSync(path.dirname(path.join(root, file)), { recursive: true })
      fs.writeFileSync(path.join(root, file), text)
      git("add", ".")
      git("commit", "--no-gpg-sign", "--message", file)
      return git("rev-parse", "--short", "HEAD").trim()
    }
    const fixture = (format: number) => `test/system/format/fixtures/${format}/running.txt`
    git("init")
    const history = { root, firstGuarded: commit(fixture(1), "first") }
    const second = commit(fixture(2), "second")
    assert.deepStrictEqual(findRewritten(history), [])

    commit(fixture(2), "rewritten")
    fs.rmSync(path.join(root, fixture(1)))
    assert.deepStrictEqual(findRewritten(history), [
      `git checkout ${history.firstGuarded} -- ${fixture(1)}`,
      `git checkout ${second} -- ${fixture(2)}`
    ])

    git("checkout", history.firstGuarded, "--", fixture(1))
    commit(fixture(2), "second")
    assert.deepStrictEqual(findRewritten(history), [])
  })
})
