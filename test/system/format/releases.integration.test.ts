/** What a release has fixed stays as it was: its fixtures (rule U2), and the routines of its revision. */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { execFileSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { readText } from "../../../scripts/portable.mjs"
import { temporaryFolder } from "../../support/temporary.ts"
import {
  findRelease,
  findRewritten,
  hasHistory,
  NO_HISTORY,
  packageVersion,
  readReleased,
  releaseTags
} from "./releases.ts"
import { describeRoutines, postgresRoutines, ROUTINES_FILE } from "./sql.ts"

const current = describeRoutines()

const assertRevised = (record: string) => {
  const { digest, revision, version } = JSON.parse(record)
  assert.isTrue(
    current.revision > revision || (current.revision === revision && current.digest === digest),
    `The PostgreSQL routines or views differ from revision ${revision} of version ${version}, and existing stores would keep the ` +
      `old ones. Set ROUTINES_REVISION to ${
        revision + 1
      }. If no release has that revision yet, run \`npm run fixtures\` instead`
  )
}

describe("the revision of the PostgreSQL routines", () => {
  it("routines that differ from the recorded ones have a higher revision", () => assertRevised(readText(ROUTINES_FILE)))

  it("the routines are recorded for the package's version", () =>
    assert.strictEqual(
      JSON.parse(readText(ROUTINES_FILE)).version,
      packageVersion(),
      "Run `npm run fixtures -- routines`"
    ))

  it("every routine states its revision in the words that all releases look for", () => {
    const unmarked = postgresRoutines().filter((text) =>
      !text.includes(`/* effect-dgen revision ${current.revision} */`)
    )
    assert.deepStrictEqual(unmarked, [], "Keep the label. Without it, an older release would install its own routines")
  })
})

describe("the tags of the releases", () => {
  beforeEach(({ skip }) => skip(!hasHistory(), NO_HISTORY))

  it("no released fixture has been rewritten", () =>
    assert.deepStrictEqual(
      findRewritten(),
      [],
      "Restore the files with these commands. To change the format, raise FORMAT_VERSION"
    ))

  it("routines that differ from those of a release have a higher revision", () => {
    for (const tag of releaseTags()) assertRevised(readReleased(tag, ROUTINES_FILE))
  })

  it("a format counts as released from its tag on, and a later commit cannot hide a change of its fixture", () => {
    const root = temporaryFolder()
    const git = (...args: Array<string>) =>
      execFileSync("git", ["-c", "user.name=a", "-c", "user.email=a@example.com", ...args], {
        cwd: root,
        stdio: "pipe"
      })
    const commit = (file: string, text: string) => {
      fs.mkdirSync(path.dirname(path.join(root, file)), { recursive: true })
      fs.writeFileSync(path.join(root, file), text)
      git("add", ".")
      git("commit", "--no-gpg-sign", "--message", file)
    }
    const fixture = (format: number) => `test/system/format/fixtures/${format}/running.txt`
    git("init")
    commit("package.json", `{ "version": "0.1.0" }`)
    commit("CHANGELOG.md", "## 0.1.0\n")
    commit(fixture(1), "first")
    assert.isUndefined(findRelease(1, root))

    git("tag", "--no-sign", "v0.1.0")
    commit(fixture(2), "second")
    assert.deepStrictEqual([findRelease(1, root), findRelease(2, root), findRewritten(root)], ["v0.1.0", undefined, []])
    commit(fixture(1), "rewritten")
    assert.deepStrictEqual(findRewritten(root), [`git checkout v0.1.0 -- ${fixture(1)}`])

    commit("package.json", `{ "version": "0.1.1" }`)
    git("tag", "--delete", "v0.1.0")
    assert.throws(() => findRelease(1, root), "git fetch --tags")
  })
})
